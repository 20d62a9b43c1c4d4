"""Notices that a PostgreSQL database has lost commits which it had confirmed, as after a failover or a restore.

Each commit writes a *stamp* into the table `writer`: its time in microseconds, and always above the previous stamp. The
last confirmed stamp is also kept on the node's own disk. If a new connection finds an earlier one, all commits since
that time are lost.

    confirmed       the last confirmed stamp; it is not synced, so a power cut can hide the loss of the last commits
    lost-commits    the time span of a loss, which `smtpmesh health` shows until the file is removed or a day old
"""

import contextlib
import os
from collections.abc import Callable
from datetime import datetime
from pathlib import Path

import structlog

from gossip.durable_file import replace_file
from smtp_edge.core.queue.entry import to_us
from smtp_edge.core.queue.sql.schema.rows import from_us

log = structlog.get_logger()

COUNTED_MAX = 10**12
"""Early 0.1.0 builds count their commits instead of stamping them, and stay below this number."""
SHOWN_US = 24 * 3600 * 10**6


class Stamps:
    """The stamps of one queue, with its files in `directory`. A failure of the local disk stops no commit."""

    def __init__(self, directory: Path, clock: Callable[[], datetime]) -> None:
        self._path = directory / "confirmed"
        self.loss_path = directory / "lost-commits"
        self._clock = clock
        self._confirmed = 0
        self._issued = 0
        self._file: int | None = None

    def open(self) -> None:
        """Read the stamp that an earlier process has left."""
        with contextlib.suppress(OSError, ValueError):
            self._file = os.open(self._path, os.O_RDWR | os.O_CREAT, 0o644)
            self._confirmed = int(os.read(self._file, 64))

    def close(self) -> None:
        file = self._file
        self._file = None
        if file is not None:
            os.close(file)

    def issue(self, stored: int) -> int:
        """Return a new stamp for a database that has the stamp `stored`."""
        self._issued = max(to_us(self._clock()), self._issued + 1, stored + 1)
        return self._issued

    def confirm(self, stamp: int) -> None:
        """Record the stamp that the database must have from now on."""
        self._confirmed = stamp
        if self._file is not None:
            with contextlib.suppress(OSError):
                os.pwrite(self._file, b"%20d\n" % stamp, 0)

    def compare(self, stored: int) -> None:
        """Record and log a loss if the database's stamp, which is 0 if it has none, is older than the confirmed one."""
        if stored >= self._confirmed:
            return
        since = stored if stored > COUNTED_MAX else 0
        until = max(to_us(self._clock()), self._confirmed)
        # Event queue.database_lost_commits: The database has [lost the commits](postgresql.md#lost-commits) that it had
        #   confirmed to this node between `since` and `until`.
        log.error("queue.database_lost_commits", since=from_us(since).isoformat(), until=from_us(until).isoformat())
        if shown := self.read_loss():
            shown_since, _ = shown
            since = min(since, shown_since)
        with contextlib.suppress(OSError):
            replace_file(self.loss_path, b"%d %d\n" % (since, until), mode=0o644)
        self.confirm(stored)

    def read_loss(self) -> tuple[int, int] | None:
        """Return the times in microseconds between which commits were lost, unless that was over a day ago."""
        try:
            since, until = map(int, self.loss_path.read_bytes().split())
        except OSError, ValueError:
            return None
        return (since, until) if to_us(self._clock()) - until < SHOWN_US else None
