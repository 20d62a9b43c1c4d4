"""Watches the PostgreSQL servers of a running queue for what its writer cannot see, and makes findings of that."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import NamedTuple

import msgspec
import psycopg
import structlog

from gossip.durable_file import replace_file
from smtp_edge.base.monitoring.causes import NOTE, WARNING, Cause
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.core.queue.ownership import OwnershipObserver
from smtp_edge.core.queue.sql.schema.connection import Connection
from smtp_edge.core.queue.sql.schema.rows import from_us
from smtp_edge.features.postgres.heartbeats import BEAT_S
from smtp_edge.features.postgres.servers import Servers
from smtp_edge.features.postgres.stamps import Stamps
from smtp_edge.features.postgres.writer import PostgresWriter

log = structlog.get_logger()

LOOK_S = 2.0
"""The pause between two queries for the state of the primary and its standbys."""
SURVEY_S = 3.0
"""The pause between two searches for a server that was promoted beside the primary."""
STATE = """SELECT current_setting('synchronous_standby_names'),
 (SELECT count(*) FROM pg_stat_replication JOIN pg_stat_activity a USING (pid)
  WHERE a.datid IS NULL AND a.application_name NOT IN
   ('pg_basebackup', 'pg_receivewal', 'barman_streaming_backup', 'barman_receive_wal')),
 EXISTS (SELECT FROM pg_stat_activity WHERE pid = :pid AND wait_event = 'SyncRep'), pg_blocking_pids(:pid)"""
"""SQL that reads a `State` without privileges. Logical replication and backups are no standbys."""


class State(NamedTuple):
    """The standbys of the primary, and what the writer's session waits for."""

    synchronous_names: str = ""
    standbys: int = 0
    waits_for_standby: bool = False
    blocking_pids: tuple[int, ...] = ()

    def describe_wait(self) -> str:
        """Return why a commit does not end, or an empty string if that is not known."""
        if self.waits_for_standby:
            return f"it waits for a synchronous standby ({self.synchronous_names}), with {self.standbys} connected"
        return f"the session with the pid {self.blocking_pids[0]} holds a lock" if self.blocking_pids else ""

    def describe_decline(self, best: State) -> str:
        """Return in which way the database has less protection than in `best`, or an empty string."""
        if best.synchronous_names and not self.synchronous_names:
            return "the queue's database no longer waits for a synchronous standby"
        if self.standbys < best.standbys:
            return f"a standby of the queue's database has gone: {self.standbys} of {best.standbys} are connected"
        return ""


class DatabaseWatch:
    """Three loops that run while the queue is open. They are apart because a query hangs if the primary does."""

    def __init__(self, servers: Servers, stamps: Stamps, observer: OwnershipObserver, directory: Path) -> None:
        self._servers = servers
        self._stamps = stamps
        self._observer = observer
        self._path = directory / "standbys"
        self._best: State | None = None
        self._has_looked = False

    def recall_standbys(self) -> None:
        """Expect the standbys that an earlier process has seen. Blocks."""
        with contextlib.suppress(OSError, msgspec.DecodeError):
            self._best = msgspec.json.decode(self._path.read_bytes(), type=State)

    def forget_standbys(self) -> None:
        """Take the present standbys for the intended ones."""
        self._best = None
        self._has_looked = False

    async def watch_primary(
        self, ask: Callable[[Callable[[Connection], State]], Awaitable[State]], writer: PostgresWriter
    ) -> None:
        """Report standbys that have gone, and tell the writer why its commit does not end."""
        while True:
            try:
                state = await ask(lambda connection: State(*connection.execute(STATE, {"pid": writer.pid}).fetchone()))
            except StoreError:  # the writer reports a database that is away
                writer.waits_for = ""
            else:
                writer.waits_for = state.describe_wait()
                await self._compare(state)
            await asyncio.sleep(LOOK_S)

    async def _compare(self, state: State) -> None:
        """Remember the best protection that the database has had, and show in `health` if it has less now."""
        if not self._has_looked and not state.synchronous_names:
            text = "the database has no synchronous standby: if its machine is lost, so is the mail in the queue"
            # Event queue.no_standby: The database does not wait for a standby, so its failover can lose mail.
            log.warning("queue.no_standby", reason=text)
        before = self._best or state
        self._has_looked = True
        best = State(before.synchronous_names or state.synchronous_names, max(before.standbys, state.standbys))
        if best != self._best:
            self._best = best
            with contextlib.suppress(OSError):  # then only this process knows of them
                await asyncio.to_thread(replace_file, self._path, msgspec.json.encode(best), mode=0o644)
        self._observer.show(Cause.STANDBY_GONE, "the queue's database", state.describe_decline(best))

    async def watch_others(self) -> None:
        """Leave a primary that another server has replaced, and keep the findings about failovers up to date."""
        while True:
            self.show_loss()
            self._show_blindness()
            await asyncio.sleep(SURVEY_S)
            with contextlib.suppress(psycopg.Error, StoreError, OSError):
                if await asyncio.to_thread(self._servers.is_superseded):
                    self._servers.hang_up()

    async def watch_peers(self) -> None:
        """Leave a primary that other nodes know to be replaced, well before this one could take over their mail."""
        while True:
            self._servers.note_peers(self._observer.exchange_timelines(self._servers.describe_timeline()))
            await asyncio.sleep(BEAT_S)

    def _show_blindness(self) -> None:
        """Show if a former primary would not be recognised. It is only a note if the URL offers no choice of server."""
        text = "the queue's database withholds its timeline, so this node cannot tell a former primary from the new one"
        self._observer.show(
            Cause.TIMELINE_WITHHELD,
            "the queue's database",
            text if self._servers.is_timeline_withheld else "",
            "# Let an administrator run: GRANT EXECUTE ON FUNCTION pg_walfile_name TO PUBLIC",
            level=WARNING if self._servers.has_several_hosts else NOTE,
        )

    def show_loss(self) -> None:
        """Show or clear the finding about lost commits."""
        text = ""
        advice = ""
        if span := self._stamps.read_loss():
            since_us, until_us = span
            since, until = (f"{from_us(at):%Y-%m-%dT%H:%M:%S}Z" for at in (since_us, until_us + 999_999))
            text = (
                f"the queue's database has lost the commits from {since} to {until}: mail that was accepted then may"
                " be lost, and mail that was delivered then may be sent again"
            )
            advice = (
                "# The lines `transaction` of that time in this node's log name the messages.\n"
                f"# This finding ends after a day, or when you remove {self._stamps.loss_path}"
            )
        self._observer.show(Cause.LOST_COMMITS, "", text, advice)
