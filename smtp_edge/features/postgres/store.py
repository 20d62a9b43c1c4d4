"""The queue in a PostgreSQL database: a `DatabaseStore` that survives the loss of this machine.

Every node has a schema of its own, so that several can use one database:

    entry, delivery, note    the tables of sql/rows.py
    writer                   one row: the process that owns the queue (writer.py)
    queue_version            the version of these tables

The relays watch each other there, and share the mail of one that has died (lease.py, takeover.py).
The process holds an advisory lock for as long as it is connected, so that a second one with the same name is refused.
The spool folder in `node.data_dir` is a cache: a file that is missing is restored from the database.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import time
import uuid
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from pathlib import Path
from typing import TypeVar

import psycopg
import structlog
from psycopg import sql

from smtp_edge.base.runtime.watched_files import FileOwner
from smtp_edge.base.storage.errors import StoreError, StoreFaultKind, StoreInUse
from smtp_edge.base.storage.spool import INCOMING, create_directories, remove_orphans, translate_os_error
from smtp_edge.config.settings import QueueSettings
from smtp_edge.config.text_files import TextFileError, read_password
from smtp_edge.core.queue.entry import Claim, HistoryNote, KnownRequest
from smtp_edge.core.queue.folder.layout import DATABASE, DirectoryLock
from smtp_edge.core.queue.folder.remote import RemoteQueue, count_local_mail
from smtp_edge.core.queue.ownership import OwnershipObserver
from smtp_edge.core.queue.query import Field
from smtp_edge.core.queue.sql import claim as sql_claim
from smtp_edge.core.queue.sql import read as sql_read
from smtp_edge.core.queue.sql.connection import Connection
from smtp_edge.core.queue.sql.finding.tables import FINDING_TABLES
from smtp_edge.core.queue.sql.peer_offers import FILE as OFFERS
from smtp_edge.core.queue.sql.peer_offers import PeerOffers
from smtp_edge.core.queue.sql.rows import ADDITIONS, SCHEMA_VERSION, CorruptRow
from smtp_edge.core.queue.sql.store import DatabaseStore
from smtp_edge.core.queue.sql.totals import TotalsChanges
from smtp_edge.core.queue.sql.wait_rows import upgrade_queue
from smtp_edge.features.postgres.connection import (
    Connector,
    PostgresConnection,
    build_schema,
    connect,
    find_lock_key,
    is_away,
    translate,
)
from smtp_edge.features.postgres.lease import PostgresLease, create_shared_tables, register
from smtp_edge.features.postgres.sets import PostgresSets
from smtp_edge.features.postgres.takeover import (
    HoldStopped,
    Remainder,
    TakeOver,
    find_owner,
    find_received,
    find_request,
    regain,
)
from smtp_edge.features.postgres.writer import BY_INDEX, PostgresWriter

log = structlog.get_logger()
T = TypeVar("T")

LOCK_WAIT_S, LOCK_LOOK_S = 15.0, 0.5
"""A starting relay tries to lock its queue every `LOCK_LOOK_S`, for `LOCK_WAIT_S` at most.

The server needs 11 seconds to notice that the machine of an earlier lock holder is gone.
"""
STOP_WAIT_S = 5.0
"""How long closing the store waits for the PostgreSQL server."""
SESSION_LOOKS = 5
NAME_BYTES_MAX = 63
"""The longest node name that can name a schema. PostgreSQL truncates longer identifiers."""
EXTRA_TABLES = """
CREATE INDEX entry_open ON entry (queue_id) WHERE finished_at IS NULL;
CREATE TABLE writer (incarnation TEXT PRIMARY KEY, batch BIGINT NOT NULL, process TEXT NOT NULL,
    ended_by TEXT NOT NULL DEFAULT '')
"""
READING = "SET jit = off; SET enable_seqscan = off; SET enable_bitmapscan = off"
"""Planner settings for queries. They read a small range of an index, but old statistics can hide that."""
UNSAFE = {
    "fsync": "a power cut would destroy the queue",
    "synchronous_commit": "messages would be accepted before they are on disk",
    "full_page_writes": "a power cut could destroy the queue",
}
"""The server settings that must not be off, each with the reason."""


class PostgresStore(DatabaseStore, FileOwner):
    """The message store of the node `name` in a PostgreSQL database. It cannot be opened again after `close`.

    `directory` is the local folder in which the files of large messages are cached. `observer` learns of takeovers.
    """

    def __init__(
        self,
        directory: Path,
        settings: QueueSettings,
        *,
        name: str,
        incarnation: str,
        clock: Callable[[], datetime],
        observer: OwnershipObserver | None = None,
    ) -> None:
        offers = PeerOffers(directory.absolute() / OFFERS)
        super().__init__(directory, settings, incarnation=incarnation, clock=clock, offers=offers)
        self._name, self.on_ownership = name, observer or OwnershipObserver()
        self._lock = DirectoryLock(self._directory)
        self._connect = Connector(self._open_connection)
        self.configure(settings)
        self._lease = PostgresLease(
            self._connect,
            name=name,
            incarnation=incarnation,
            on_dead=self._on_dead,
            on_error=self._on_lease_error,
            has_failed=self._has_failed,
        )
        self._loop: asyncio.AbstractEventLoop | None = None
        self._takeovers: dict[str, asyncio.Task[None]] = {}
        """The running takeovers, by the name of the dead relay."""
        self._left_before = set[str]()
        """The dead relays of whose mail the last takeover has left some because of its policy."""
        self._reader: PostgresConnection | None = None
        self._reading = ThreadPoolExecutor(1, "queue-reader")

    # -- opening and closing -------------------------------------------------------------------------------------------

    async def open(self) -> None:
        """Open the queue (see `DatabaseStore.open`). Also raises StoreError if the server could lose confirmed mail."""
        if self._writer is not None:
            raise StoreError(f"the queue of {self._name} is open already")
        if len(self._name.encode()) > NAME_BYTES_MAX:
            raise StoreError(f"{self._name} is too long for the name of a schema: {NAME_BYTES_MAX} bytes are allowed")
        connection, snapshot = await self._read(self._open)
        writer = PostgresWriter(
            connection,
            self._connect_writer,
            PostgresSets(self._spool),
            lambda connection: regain(connection, self._incarnation, self._name),
            incarnation=self._incarnation,
            remove_file=self._remove_file,
            on_committed=self._totals.apply,
            on_abandoned=self._give_back,
            on_regained=self._on_regained,
        )

        def count() -> TotalsChanges:
            try:
                with contextlib.closing(snapshot):
                    return sql_read.count_everything(snapshot)
            except psycopg.Error as error:
                log.error("queue.not_counted", reason=str(error))
                return TotalsChanges()

        await self._start(writer, count)
        self._loop = asyncio.get_running_loop()
        self._lease.start()

    async def close(self) -> None:
        """Close the queue, waiting at most `STOP_WAIT_S` for the server. A second call does nothing."""
        giving_up = asyncio.get_running_loop().call_later(STOP_WAIT_S, self._connect.give_up)
        loop, self._loop = self._loop, None
        if loop is not None:
            for task in self._takeovers.values():
                task.cancel()
            await asyncio.gather(*self._takeovers.values(), return_exceptions=True)
        await self._stop()
        if loop is not None:
            await asyncio.to_thread(self._lease.stop)
        reader, self._reader = self._reader, None
        if reader is not None:
            await asyncio.get_running_loop().run_in_executor(self._reading, reader.close)
        giving_up.cancel()
        self._offers.close()
        self._lock.release()
        self._reading.shutdown(wait=False)

    def configure(self, settings: QueueSettings) -> None:
        """Use these settings from now on, and keep the content of their password file up to date."""
        super().configure(settings)
        self.watched_files = ()
        if (path := settings.store_password_file) is not None:
            with contextlib.suppress(OSError, TextFileError):  # each connection then reads it, and reports the fault
                self.watch_files(lambda: read_password(path), path)

    def _open_connection(self) -> PostgresConnection:
        password = self.watched_files[0].value if self.watched_files else ""
        return connect(self._settings.store, self._settings.store_password_file, self._name, password=password)

    def _open(self) -> tuple[PostgresConnection, PostgresConnection]:
        """Lock and recover the queue. Return the writer's connection, and one with a snapshot for counting."""
        with contextlib.ExitStack() as undo:
            try:
                create_directories(self._directory)
                self._lock.acquire(self._incarnation)
                undo.callback(self._lock.release)
                self._demand_no_local_mail()
                connection = self._wait_for_lock()
                undo.callback(connection.close)
                snapshot = self._connect()
                undo.callback(snapshot.close)
                _demand_sessions(connection, snapshot)
                _check_server(connection)
                self._recover(connection)
            except OSError as error:
                raise translate_os_error(error, self._directory) from error
            snapshot.execute("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY")
            snapshot.execute("SELECT 1 FROM entry LIMIT 1")  # the first query takes the snapshot
            undo.pop_all()
            return connection, snapshot

    def _demand_no_local_mail(self) -> None:
        count = count_local_mail(self._directory)
        if count:
            where = f"{count} message{'s wait' if count > 1 else ' waits'} in {self._directory / DATABASE}"
            raise StoreError(f'{where}: deliver them with queue.store = "" first, or move the file away')

    def _wait_for_lock(self) -> PostgresConnection:
        """Connect and lock the queue, waiting until the server has noticed that an earlier process is dead."""
        deadline = time.monotonic() + LOCK_WAIT_S
        while True:
            try:
                return self._register(self._connect_writer())
            except StoreInUse:
                if time.monotonic() >= deadline:
                    raise
            time.sleep(LOCK_LOOK_S)

    def _register(self, connection: PostgresConnection) -> PostgresConnection:
        """Record in the shared tables that this relay is alive, and return the connection.

        Raises StoreInUse if the connection is lost, as happens while other relays take over from this relay's previous
        process.
        """
        try:
            create_shared_tables(connection)
            register(connection, self._name)
        except psycopg.OperationalError as error:
            connection.close()
            raise StoreInUse(f"others take over the queue of {self._name}: {error}") from error
        return connection

    def _connect_writer(self) -> PostgresConnection:
        """Return a new connection that holds the queue's lock. Raises StoreInUse if another process holds it."""
        connection = self._connect()
        try:
            if not connection.execute("SELECT 1 FROM pg_namespace WHERE nspname = ?", (self._name,)).fetchone():
                connection.raw.execute(sql.SQL("CREATE SCHEMA {}").format(sql.Identifier(self._name)))
            if not connection.execute("SELECT pg_try_advisory_lock(?)", (find_lock_key(self._name),)).fetchone()[0]:
                raise StoreInUse(f"the queue of {self._name} is in use by {_find_holder(connection)}")
            connection.execute(BY_INDEX)
        except BaseException:
            connection.close()
            raise
        return connection

    def _recover(self, connection: PostgresConnection) -> None:
        """Create the tables, take over the queue and give back claims, in one transaction.

        The spool folder is emptied: its files are not synced, so after a power cut they may be incomplete.
        """
        connection.execute("BEGIN")
        _create_tables(connection, self._name)
        connection.execute("DELETE FROM writer")  # waits for relays that are just taking over mail
        _complete_tables(connection)
        process = f"process {os.getpid()} on {socket.gethostname()}"
        connection.execute(
            "INSERT INTO writer (incarnation, batch, process) VALUES (?, 0, ?)", (self._incarnation, process)
        )
        voided = sql_claim.void_claims(connection, self._clock(), self._offers.read())
        connection.execute("COMMIT")
        self._offers.restart()
        remove_orphans(self._directory, set())
        password_file = self._settings.store_password_file
        where = str(password_file.absolute()) if password_file is not None else ""
        RemoteQueue(self._settings.store, where, self._name).save(self._directory)
        log.info("queue.open", claims_voided=voided)

    # -- whose mail it is ----------------------------------------------------------------------------------------------

    def owns(self, queue_id: str) -> bool:
        writer = self._writer
        if isinstance(writer, PostgresWriter) and self._lease.is_sure() and not writer.stale:
            return True
        return self.is_passing(queue_id)

    def may_attempt(self, queue_id: str) -> bool:
        writer = self._writer
        if isinstance(writer, PostgresWriter) and self._lease.is_sure() and writer.is_ready():
            return True
        return self.is_passing(queue_id)

    def suspect(self, relay: str) -> None:
        self._lease.suspect(relay)

    def heirs(self) -> Mapping[str, Mapping[str, int]]:
        return self._lease.heirs

    async def find_elsewhere(self, name: str) -> str:
        return await self._ask(lambda connection: find_owner(connection, name))

    async def find_received(self, transfers: Mapping[str, int]) -> dict[str, str]:
        """Return the transfers that any relay of this database has received, with their queue ids there."""
        return await self._ask(lambda connection: find_received(connection, transfers))

    async def find_request(self, key_digest: str) -> KnownRequest | None:
        return await self._ask(lambda connection: find_request(connection, key_digest))

    async def hold_stopped_relays(self, note: HistoryNote) -> int:
        return await self._commit(HoldStopped(self._name, note))

    def _has_failed(self) -> bool:
        """Return True if the writer has ended, so that this process can deliver no stored mail any more."""
        writer = self._writer
        fault = writer.fault if writer is not None else None
        return fault is not None and fault.kind is StoreFaultKind.STOPPED

    def _on_dead(self, relay: str) -> None:
        """Schedule the takeover of a dead relay. Called on the thread of the lease."""
        if self._loop is not None:
            self._loop.call_soon_threadsafe(self._begin_takeover, relay)

    def _on_lease_error(self, reason: str) -> None:
        """Report that the lease does not work. Called on the thread of the lease."""
        if self._loop is not None:
            text = f"the lease in the queue's database fails, which stops deliveries or takeovers: {reason}"
            self._loop.call_soon_threadsafe(self.on_ownership.failed, self._name, text)

    def _begin_takeover(self, relay: str) -> None:
        if self._loop is not None and relay not in self._takeovers:
            task = self._takeovers[relay] = self._loop.create_task(self._take_over(relay))
            task.add_done_callback(lambda _: self._takeovers.pop(relay))

    async def _take_over(self, relay: str) -> None:
        """Move the mail of a dead relay into this relay's queue, in batches.

        At the end its queue is searched again from the beginning, for messages that other relays had locked but not
        taken.
        """
        count, count_before, after, refusal = 0, 0, "", None
        try:
            while self._totals.entries < self._settings.entries_max and self.on_ownership.wants_mail():
                step = await self._commit(
                    TakeOver(relay, self._name, after, self._clock(), self.on_ownership.refuse_mail)
                )
                if step.count:
                    self._expect_repeats()
                    self.finder.doubt_index()
                    self.on_ownership.taken_over(relay, step.count, done=False)
                count, after, refusal = count + step.count, step.last, step.refusal or refusal
                if not after and count_before == (count_before := count):
                    break
        except StoreError as error:
            log.error("queue.takeover_failed", relay=relay, reason=str(error))
            self.on_ownership.failed(relay, f"the mail of {relay} cannot be taken over: {error}")
        if refusal is None:
            self._left_before.discard(relay)
        elif relay in self._left_before:  # the other relays have had time to take it
            text = f"mail of {relay} is not taken over ({refusal}): start a relay that may, or any under its name"
            self.on_ownership.failed(relay, text)
        else:
            self._left_before.add(relay)
        if count:
            log.warning("queue.taken_over", relay=relay, messages=count)
            self.on_ownership.taken_over(relay, count, done=True)
        self.on_ownership.shared(relay)

    def _on_regained(self, left: Remainder) -> None:
        cut, writer = self._cut, self._writer
        assert isinstance(writer, PostgresWriter)
        self._totals.restart(cut.count_classes() if cut is not None else {})
        self._totals.begin(left.totals)

        def is_lost(claim: Claim) -> bool:
            key = claim.delivery.queue_id, claim.delivery.copy
            return key not in left.claimed and (cut is None or key[0] not in cut)

        log.warning("queue.regained", messages=left.totals.entries)
        self.on_ownership.regained(left.totals.entries, is_lost)
        writer.stale = False

    # -- files and threads ---------------------------------------------------------------------------------------------

    def _find_file(self, name: str) -> Path:
        """Return the path of a spool file, after restoring the file from the database if this machine lacks it.

        Raises OSError if the local disk has no room for it.
        """
        path = self._spool / name
        if path.exists():
            return path
        part = self._spool / INCOMING / uuid.uuid4().hex
        try:
            with contextlib.closing(self._connect()) as connection, part.open("xb") as file:
                number = 0
                while row := connection.execute(
                    "SELECT content FROM chunk WHERE spool = ? AND number = ?", (name, number)
                ).fetchone():
                    file.write(row[0])
                    number += 1
            part.rename(path)
        finally:
            part.unlink(missing_ok=True)
        return path

    async def _ask(self, query: Callable[[Connection], T]) -> T:
        if self._writer is None:
            raise StoreError("the queue is not open")
        return await self._read(lambda: self._ask_again(query))

    def _ask_again(self, query: Callable[[Connection], T]) -> T:
        """Run a query, once more on a new connection if the server has closed the old one."""
        reader = self._reader
        if reader is not None:
            try:
                return query(reader)
            except psycopg.Error as error:
                if not is_away(error):
                    raise
                reader.close()
        self._reader = reader = self._connect()
        reader.execute(READING)
        return query(reader)

    async def _read(self, function: Callable[[], T]) -> T:
        try:
            return await asyncio.get_running_loop().run_in_executor(self._reading, function)
        except (psycopg.Error, StoreError, CorruptRow, OSError) as error:
            raise translate(error) from error


def _demand_sessions(*connections: PostgresConnection) -> None:
    """Raise StoreError if PgBouncer gives one server session to several clients in turn. They would share locks."""
    for _ in range(SESSION_LOOKS):
        if len({connection.raw.execute("SELECT pg_backend_pid()").fetchone() for connection in connections}) == 1:
            raise StoreError("the queue's database needs sessions of its own: set pool_mode = session in PgBouncer")


def _check_server(connection: PostgresConnection) -> None:
    """Raise StoreError if the server could lose confirmed mail, and log a warning if it has no synchronous standby."""
    for name, danger in UNSAFE.items():
        if connection.execute(f"SHOW {name}").fetchone()[0] == "off":
            raise StoreError(f"the queue's database runs with {name} = off: {danger}; set it to on")
    encoding = connection.execute("SHOW server_encoding").fetchone()[0]
    if encoding != "UTF8":
        raise StoreError(f"the queue's database has the encoding {encoding}: create one with UTF8")
    loss = "if its machine is lost, so is the mail in the queue"
    if not connection.execute("SHOW synchronous_standby_names").fetchone()[0]:
        log.warning("queue.no_standby", reason=f"the database has no synchronous standby: {loss}")
    elif connection.execute("SHOW synchronous_commit").fetchone()[0] == "local":
        text = "the database runs with synchronous_commit = local and does not wait for its standby"
        log.warning("queue.no_standby", reason=f"{text}: {loss}")


def _create_tables(connection: PostgresConnection, name: str) -> None:
    """Create the queue's tables unless they exist. Raises StoreError if a newer release created them."""
    if connection.execute("SELECT to_regclass('queue_version')").fetchone()[0] is not None:
        found = connection.execute("SELECT version FROM queue_version").fetchone()[0]
        if found > SCHEMA_VERSION:
            known = f"schema {found}, this one knows {SCHEMA_VERSION}"
            raise StoreError(f"the queue of {name} was written by a newer release ({known}): run that release")
        return
    for statement in f"{build_schema()}{EXTRA_TABLES}".split(";"):
        if statement.strip():
            connection.execute(statement)
    connection.execute("CREATE TABLE queue_version (version BIGINT NOT NULL)")
    connection.execute("INSERT INTO queue_version VALUES (?)", (SCHEMA_VERSION,))


def _complete_tables(connection: PostgresConnection) -> None:
    """Add the columns and indexes of `ADDITIONS`, and the `FINDING_TABLES`, unless the queue has them."""
    has_column = "SELECT 1 FROM pg_attribute WHERE attrelid = 'delivery'::regclass AND attname = ?"
    for column, statements in ADDITIONS.items():
        if not connection.execute(has_column, (column,)).fetchone():
            connection.execute(statements.replace("INTEGER", "BIGINT"))
    upgrade_queue(connection)
    if connection.execute("SELECT to_regclass('presence')").fetchone()[0] is None:  # the newest of these tables
        connection.execute(FINDING_TABLES.replace("INTEGER", "BIGINT").replace(" TEXT", ' TEXT COLLATE "C"'))
        uncompressed = ", ".join(f"ALTER {column} SET STORAGE EXTERNAL" for column in Field)
        connection.execute(f"ALTER TABLE search_index {uncompressed}")  # every search reads all of these words


def _find_holder(connection: PostgresConnection) -> str:
    try:
        row = connection.execute("SELECT process FROM writer").fetchone()
    except psycopg.Error:  # it is just being created
        row = None
    return str(row[0]) if row is not None else "another process"
