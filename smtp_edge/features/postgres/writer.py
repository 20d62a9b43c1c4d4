"""The thread that commits changes to a PostgreSQL queue in batches, and repeats a batch after a lost connection.

Every batch writes its stamp (stamps.py) into the row of this process in the table `writer`. That row settles two
questions:

    Was the batch committed?            After a lost connection nobody knows. The row has its stamp, or an earlier one,
                                        also on a standby that has been promoted since.
    Is the queue still this process's?  A node that declares this one dead marks the row (lease.py), and a process of
                                        the same name that was started elsewhere replaces it.

Whatever is unexpected about the row, the server's settings or the connection, the remedy is a new session (session.py).

    ready ──session lost──> away: changes wait; a new session is tried every `RETRY_S`
      ^                       └── new mail waits `PUT_WAIT_S` at most, then its client gets 451
      └──new session: the batch counts as committed, or is repeated

A commit that waits for a synchronous standby is reported as successful if an administrator cancels the wait, although
only one disk has it. The server warns of that, and the writer treats it as a commit without an answer.
"""

import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import psycopg
import structlog

from smtp_edge.base.runtime.timeouts import within
from smtp_edge.base.storage.errors import StoreAway, StoreDoubt, StoreError, StoreFault, StoreFaultKind
from smtp_edge.core.queue.entry import Claim
from smtp_edge.core.queue.sql.schema.totals import TotalsChanges
from smtp_edge.core.queue.sql.writing.changes import Change
from smtp_edge.core.queue.sql.writing.group_commit import GroupCommitWriter, Job, JobResult
from smtp_edge.features.postgres.bulk_sql import apply_sets
from smtp_edge.features.postgres.connection import AWAY, PostgresConnection, is_away, translate
from smtp_edge.features.postgres.files import store_files
from smtp_edge.features.postgres.servers import IS_SAFE, GivenUp
from smtp_edge.features.postgres.session import QueueTaken, Remainder, Sessions

log = structlog.get_logger()

PING_S = 1.0
"""An idle writer commits this often, so that `smtpmesh health` knows of a fault before mail comes."""
RETRY_S = 0.2
"""The pause between two attempts to connect to the database."""
PUT_WAIT_S = 30.0
"""How long a client waits after its message while the database is away; a standby is promoted within this time."""
SLOW_S = 1.0
"""While a commit has been running for longer than this, no attempt begins, since its outcome could not be recorded."""
BLOCKED_S = 5.0
"""A commit that has been running for longer than this is a fault."""
MARK = f"""BEGIN; UPDATE writer SET batch = ?
 WHERE incarnation = ? AND batch = ? AND (ended_by = '' OR ?) AND pg_backend_pid() = ? AND {IS_SAFE}"""


class Outdated(Exception):
    """The queue or the server has changed since the session began."""


class PostgresWriter(GroupCommitWriter):
    """Commits batches of queue changes to PostgreSQL, and waits for the server if it is unreachable.

    `first` is the result of the first call of `sessions.begin`. After each later one, `on_regained` is called on the
    event loop with the mail that is left, before any later result.
    """

    def __init__(
        self,
        first: tuple[PostgresConnection, int],
        sessions: Sessions,
        spool: Path,
        *,
        remove_file: Callable[[str], None],
        on_committed: Callable[[Sequence[TotalsChanges]], None],
        on_abandoned: Callable[[Sequence[Claim]], None],
        on_regained: Callable[[Remainder], None],
    ) -> None:
        super().__init__(remove_file, on_committed, on_abandoned)
        self._sessions = sessions
        self._spool = spool
        self._on_regained = on_regained
        self._connection: PostgresConnection | None = None
        self._stamp = 0
        """The stamp that the database has."""
        self.pid = 0
        """The id of the server process of the session."""
        self._must_regain = False
        self._began_at: float | None = None
        """The time since which the thread waits for the server, or None between batches."""
        self._unanswered: Sequence[Job[Any]] = ()
        """The jobs of the last batch whose COMMIT may have been sent."""
        self.stale = False
        """True while claims in memory may be void. The store clears it after it has dropped those claims."""
        self.waits_for = ""
        """Why the current commit does not end, if that is known (watch.py)."""
        self._used_at = time.monotonic()
        self._warnings: list[str] = []
        self._use(*first)

    @property
    def trouble(self) -> StoreFault | None:
        began_at = self._began_at
        if self.fault is not None or began_at is None or time.monotonic() - began_at < BLOCKED_S:
            return self.fault
        reason = self.waits_for or "it does not answer"
        return StoreFault(StoreFaultKind.AWAY, f"the queue's database confirms no commit: {reason}")

    def measure_stall(self, now: float) -> None:
        """Update `stall` by the fault, which the commits of an idle writer reveal too."""
        self.stall.measure(now, is_waiting=self.trouble is not None)

    async def submit[T](self, change: Change[T]) -> T:
        """Commit a change and return its result. New mail waits at most `PUT_WAIT_S` for the database.

        An outage that has lasted that long is no failover, so new mail is then refused at once.
        """
        if not change.client_waits:
            return await super().submit(change)
        if self.stall.lasted_s >= PUT_WAIT_S and (lasting := self.trouble) is not None:
            raise lasting.error
        try:
            async with within(PUT_WAIT_S):
                return await super().submit(change)
        except TimeoutError:
            trouble = self.trouble
            error = trouble.error if trouble is not None else StoreError("the queue's database is slow")
            was_sent = any(job.change is change for job in self._unanswered)
            raise (StoreDoubt(str(error)) if was_sent else error) from None

    # -- on the thread -------------------------------------------------------------------------------------------------

    def commit(self, batch: Sequence[Job[Any]]) -> list[JobResult]:
        """Commit a batch, however long the database is away."""
        doubtful: list[JobResult] | None = None
        """The results of the commit with `stamp`, which got no answer."""
        stamp = 0
        tried = False
        while True:
            try:
                with self._timing():
                    connection = self._connect()
                    if doubtful is not None and self._stamp == stamp:
                        self._mark(connection, stamp, even_if_dead=True)  # this commit waits for the standby again
                    else:
                        doubtful = None
                        self._regain(connection)
                        batch = self._unanswered = [job for job in batch if not job.future.cancelled()]
                        stamp = self._sessions.stamps.issue(self._stamp)
                        self._mark(connection, stamp)
                        doubtful = self._execute(connection, batch)
                    self._finish(connection)
                break
            except QueueTaken:
                raise
            except Exception as error:
                if not (isinstance(error, Outdated) or is_away(error)):
                    return self._commit_separately(batch, error)
                self._note_away(error)
                if tried:
                    time.sleep(RETRY_S)
                tried = True
        self._stamp = stamp
        self._sessions.stamps.confirm(stamp)
        self.commits += 1
        self._used_at = time.monotonic()
        return doubtful

    def _commit_separately(self, batch: Sequence[Job[Any]], error: Exception) -> list[JobResult]:
        """Roll back a batch in which one change has failed, and commit each change on its own."""
        if self._connection is not None:
            try:
                self._connection.execute("ROLLBACK")
            except psycopg.Error:
                self._drop()
        if len(batch) > 1:
            return [result for job in batch for result in self.commit([job])]
        if not isinstance(error, (StoreError, psycopg.Error, OSError)):
            log.error("queue.bug", exc_info=error)
        return [JobResult(job, error=translate(error)) for job in batch]

    def _mark(self, connection: PostgresConnection, stamp: int, *, even_if_dead: bool = False) -> None:
        """Begin a transaction that writes a stamp. Raises Outdated."""
        try:
            values = stamp, self._sessions.incarnation, self._stamp, even_if_dead, self.pid
            cursor = connection.raw.execute(MARK.replace("?", "%s"), values)
        except psycopg.ProgrammingError as error:  # the tables or the privileges are gone
            raise Outdated from error
        cursor.nextset()
        if cursor.rowcount != 1:
            raise Outdated

    def _execute(self, connection: PostgresConnection, batch: Sequence[Job[Any]]) -> list[JobResult]:
        """Make the changes of a batch, without committing them."""
        done = apply_sets(connection, batch)
        results = [done.get(job) or job.apply(connection) for job in batch]
        totals = [item.totals for item in results if item.totals is not None]
        store_files(connection, self._sessions.name, self._spool, totals)
        return results

    def _finish(self, connection: PostgresConnection) -> None:
        """Commit. Raises StoreAway if the server warns that a standby may not have the commit."""
        self._warnings.clear()
        connection.execute("COMMIT")
        if self._warnings:
            # Event queue.commit_not_replicated: The database has warned that its standby may lack a commit, so the
            #   node waits for that commit again.
            log.error("queue.commit_not_replicated", reason=self._warnings[0])
            raise StoreAway(f"the queue's database: {self._warnings[0]}")

    @contextlib.contextmanager
    def _timing(self) -> Iterator[None]:
        self._began_at = time.monotonic()
        try:
            yield
        finally:
            self._began_at = None

    # -- the connection ------------------------------------------------------------------------------------------------

    def is_ready(self) -> bool:
        """Return True if deliveries may be attempted: this node still owns them, and can soon commit the outcomes.

        Thread-safe.
        """
        began_at = self._began_at
        if self.stale or self._must_regain or self.fault is not None:
            return False
        return began_at is None or time.monotonic() - began_at < SLOW_S

    @property
    def wait_s(self) -> float | None:
        return RETRY_S if self._connection is None or self._must_regain else PING_S

    def recover(self) -> None:
        """Begin a session if there is none, and commit an empty change if the writer is idle."""
        try:
            with self._timing():
                connection = self._connect()
                self._regain(connection)
                if time.monotonic() - self._used_at >= PING_S:
                    self._mark(connection, self._stamp)
                    self._finish(connection)
                    self._used_at = time.monotonic()
        except (Outdated, psycopg.Error, StoreError) as error:
            self._note_away(error)

    def _connect(self) -> PostgresConnection:
        """Return the session's connection, or begin a new session. Raises StoreAway, QueueTaken or GivenUp."""
        if self._connection is not None:
            return self._connection
        try:
            connection = self._use(*self._sessions.begin())
        except GivenUp:
            raise
        except (psycopg.Error, StoreError, OSError) as error:  # an administrator can put each of them right
            raise StoreAway(str(translate(error))) from error
        self._must_regain = True
        self._began_at = time.monotonic()
        if self.fault is not None:
            # Event queue.database_back: The queue's database can be reached again.
            log.warning("queue.database_back")
            self.fault = None
        return connection

    def _regain(self, connection: PostgresConnection) -> None:
        """Read the queue again, once in each session but the first."""
        if self._must_regain:
            self.stale = True
            try:
                left = self._sessions.regain(connection)
            except psycopg.Error as error:
                raise StoreAway(str(translate(error))) from error
            self._must_regain = False
            self._call(lambda: self._on_regained(left))

    def _use(self, connection: PostgresConnection, stamp: int) -> PostgresConnection:
        self._stamp = stamp
        self.pid = connection.pid
        connection.raw.add_notice_handler(self._on_notice)
        self._connection = connection
        return connection

    def _on_notice(self, notice: psycopg.errors.Diagnostic) -> None:
        """Collect the server's warnings, except those of a shutdown, after which a commit gets no answer anyway."""
        if notice.severity_nonlocalized == "WARNING" and notice.sqlstate not in AWAY:
            self._warnings.append(notice.message_primary or "a warning without text")

    def _drop(self) -> None:
        connection = self._connection
        self._connection = None
        if connection is not None:
            connection.close()

    def _note_away(self, error: Exception) -> None:
        """Drop the connection after a failure, and record the fault unless a new session may be all that is needed."""
        self._drop()
        if isinstance(error, Outdated):  # the next session will tell if that is a fault
            return
        reason = str(translate(error))
        if self.fault is None or self.fault.reason != reason:
            # Event queue.database_away: The queue's database cannot be reached, or is refused for the given reason.
            log.error("queue.database_away", reason=reason)
        self.fault = StoreFault(StoreFaultKind.AWAY, reason)

    def close(self) -> None:
        self._drop()
