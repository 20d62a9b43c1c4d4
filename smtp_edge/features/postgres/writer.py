"""The thread that commits changes to a PostgreSQL queue in batches, and repeats a batch after a lost connection.

Every batch has a number, which its transaction writes into the row of this process in the table `writer`. That row
settles two questions:

    Was the batch committed?            After a lost connection nobody knows. The row has its number, or an earlier one,
                                        also on a standby that has been promoted since.
    Is the queue still this process's?  A relay that declares this one dead marks the row (lease.py), and from then on
                                        it can commit nothing. It first has to `regain` what is left of its queue. A
                                        process of the same name that was started elsewhere removes the row.

    ready ──connection lost──> away: changes wait; a new connection is tried every `RETRY_S`
      ^                          └── new mail waits `PUT_WAIT_S` at most, then its client gets 451
      └──connected: the batch counts as committed, or is repeated

A commit is never cancelled. One that waits for a synchronous standby would then be reported as successful although only
one disk has it; where an administrator does that, its clients get 451.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, TypeVar

import psycopg
import structlog

from smtp_edge.base.runtime.timeouts import within
from smtp_edge.base.storage.errors import StoreDoubt, StoreError, StoreFault, StoreFaultKind
from smtp_edge.core.queue.entry import Claim
from smtp_edge.core.queue.sql.changes import Change
from smtp_edge.core.queue.sql.group_commit import GroupCommitWriter, Job, JobResult
from smtp_edge.core.queue.sql.totals import TotalsChanges
from smtp_edge.features.postgres.connection import AWAY, PostgresConnection, is_away, translate
from smtp_edge.features.postgres.sets import PostgresSets
from smtp_edge.features.postgres.takeover import QueueTaken, Remainder

log = structlog.get_logger()
T = TypeVar("T")

PING_S = 1.0
"""An idle connection is tested this often, so that `smtpmesh health` knows of a lost database before mail comes."""
RETRY_S = 0.2
"""The pause between two attempts to connect to the database."""
PUT_WAIT_S = 30.0
"""How long a client waits after its message while the database is away; a standby is promoted within this time."""
SLOW_S = 1.0
"""While a commit has been running for longer than this, no attempt begins, since its outcome could not be recorded."""
BY_INDEX = (
    "SET enable_seqscan = off; SET enable_bitmapscan = off; SET enable_hashjoin = off; SET enable_mergejoin = off;"
    " SET enable_material = off; SET enable_sort = off; SET jit = off; SET plan_cache_mode = force_generic_plan"
)
"""Planner settings that make the writer's statements find their rows through an index.

A queue grows far faster than the server's statistics follow. With the plan for a small table, each commit would read
all of a large one.
"""


class DeclaredDead(Exception):
    """Other relays have declared this relay dead and are taking over its mail."""


class PostgresWriter(GroupCommitWriter):
    """Commits batches of queue changes to PostgreSQL, and waits for the server if it is unreachable.

    `reconnect` returns a connection that holds the queue's lock, or raises. `regain` takes the queue back after other
    relays have declared this one dead. `on_regained` is then called on the event loop with the mail that is left,
    before any later result.
    """

    def __init__(
        self,
        connection: PostgresConnection,
        reconnect: Callable[[], PostgresConnection],
        sets: PostgresSets,
        regain: Callable[[PostgresConnection], Remainder],
        *,
        incarnation: str,
        remove_file: Callable[[str], None],
        on_committed: Callable[[Sequence[TotalsChanges]], None],
        on_abandoned: Callable[[Sequence[Claim]], None],
        on_regained: Callable[[Remainder], None],
    ) -> None:
        super().__init__(remove_file, on_committed, on_abandoned)
        self._connection: PostgresConnection | None = None
        self._regain, self._on_regained = regain, on_regained
        self._declared_dead = False
        """True from when a commit is refused because others declared this relay dead, until it has its queue back."""
        self._began_at: float | None = None
        """The time at which the current batch began, or None between batches."""
        self._unanswered: Sequence[Job[Any]] = ()
        """The jobs of the last batch whose COMMIT may have been sent."""
        self.stale = False
        """True while claims in memory may belong to other relays.

        The store clears it after it has dropped those claims.
        """
        self._reconnect, self._sets, self._incarnation = reconnect, sets, incarnation
        self._number = 0
        """The number of the last batch that was committed."""
        self._used_at = time.monotonic()
        self._warnings: list[str] = []
        self._use(connection)

    async def submit(self, change: Change[T]) -> T:
        """Commit a change and return its result. New mail waits at most `PUT_WAIT_S` for the database."""
        if not change.client_waits:
            return await super().submit(change)
        try:
            async with within(PUT_WAIT_S):
                return await super().submit(change)
        except TimeoutError:
            error = self.fault.error if self.fault is not None else StoreError("the queue's database is slow")
            was_sent = any(job.change is change for job in self._unanswered)
            raise (StoreDoubt(str(error)) if was_sent else error) from None

    # -- on the thread -------------------------------------------------------------------------------------------------

    def commit(self, batch: Sequence[Job[Any]]) -> list[JobResult]:
        """Commit a batch, however long the database is away."""
        self._began_at = time.monotonic()
        try:
            return self._commit(batch)
        finally:
            self._began_at = None

    def _commit(self, batch: Sequence[Job[Any]]) -> list[JobResult]:
        doubtful: list[JobResult] | None = None
        """Results of a commit that got no answer."""
        tried = False
        while True:
            try:
                connection = self._connection or self._use(self._reconnect())
                if doubtful is None or not self._was_committed(connection):
                    doubtful = None
                    self._demand_own(connection)
                    batch = self._unanswered = [job for job in batch if not job.future.cancelled()]
                    doubtful = self._execute(connection, batch)
                    self._finish(connection)
                results = self._with_warnings(doubtful)
                break
            except (QueueTaken, SystemExit):
                raise
            except DeclaredDead:
                self._declared_dead = True
            except Exception as error:
                if not is_away(error):
                    return self._commit_separately(batch, error)
                self._note_away(error)
                if tried or self._connection is None:
                    time.sleep(RETRY_S)
                tried = True
        self._number += 1
        self.commits += 1
        self._note_back()
        return results

    def _commit_separately(self, batch: Sequence[Job[Any]], error: Exception) -> list[JobResult]:
        """Roll back a batch in which one change has failed, and commit each change on its own."""
        if self._connection is not None:
            try:
                self._connection.execute("ROLLBACK")
            except psycopg.Error:
                self._drop()
        if len(batch) > 1:
            return [result for job in batch for result in self._commit([job])]
        if not isinstance(error, (StoreError, psycopg.Error, OSError)):
            log.error("queue.bug", exc_info=error)
        return [JobResult(job, error=translate(error)) for job in batch]

    def _execute(self, connection: PostgresConnection, batch: Sequence[Job[Any]]) -> list[JobResult]:
        """Begin a transaction and make the changes of a batch, without committing them."""
        cursor = connection.raw.execute(
            psycopg.sql.SQL("BEGIN; UPDATE writer SET batch = {} WHERE incarnation = {} AND ended_by = ''").format(
                self._number + 1, self._incarnation
            )
        )
        cursor.nextset()
        if cursor.rowcount != 1:
            raise DeclaredDead
        done = self._sets.apply(connection, batch)
        results = [done.get(job) or job.apply(connection) for job in batch]
        self._sets.store_files(connection, [item.totals for item in results if item.totals is not None])
        return results

    def _demand_own(self, connection: PostgresConnection) -> None:
        """Take back what is left of the queue if other relays have declared this relay dead."""
        if not self._declared_dead:
            return
        self.stale = True
        connection.execute("ROLLBACK")
        left = self._regain(connection)
        self._declared_dead = False
        self._call(lambda: self._on_regained(left))

    def _finish(self, connection: PostgresConnection) -> None:
        self._warnings.clear()
        connection.execute("COMMIT")

    def _was_committed(self, connection: PostgresConnection) -> bool:
        """Find out whether the last batch was committed although its COMMIT got no answer.

        Reading the batch number with FOR UPDATE waits until the server has finished that batch. A dummy update is then
        committed, which waits until a synchronous standby has the batch too.
        """
        connection.execute("BEGIN")
        row = connection.execute(
            "SELECT batch FROM writer WHERE incarnation = ? FOR UPDATE", (self._incarnation,)
        ).fetchone()
        if row is None:
            raise QueueTaken("another process has taken over this queue")
        if row[0] < self._number:
            log.error("queue.database_lost_commits", commits=self._number - row[0])
        connection.execute("UPDATE writer SET batch = batch WHERE incarnation = ?", (self._incarnation,))
        self._finish(connection)
        return bool(row[0] > self._number)

    def _with_warnings(self, results: list[JobResult]) -> list[JobResult]:
        """Mark the new mail in `results` as failed if the server warned that a standby may not have the commit."""
        if not self._warnings:
            return results
        log.error("queue.commit_not_replicated", reason=self._warnings[0])
        error = StoreDoubt(f"the queue's database: {self._warnings[0]}")
        return [replace(item, error=error) if item.job.change.adds_mail else item for item in results]

    # -- the connection ------------------------------------------------------------------------------------------------

    def is_ready(self) -> bool:
        """Return True if deliveries may be attempted: this relay still owns them, and can soon commit the outcomes.

        Thread-safe.
        """
        began_at = self._began_at
        if self.stale or self.fault is not None:
            return False
        return began_at is None or time.monotonic() - began_at < SLOW_S

    @property
    def wait_s(self) -> float | None:
        return PING_S if self.fault is None else RETRY_S

    def recover(self) -> None:
        """Test the connection if it is idle, and reconnect if it is lost, even when there is nothing to commit."""
        now = time.monotonic()
        try:
            connection = self._connection
            if connection is None:
                connection = self._use(self._reconnect())
                self._note_back()
            elif now - self._used_at >= PING_S:
                row = connection.execute(
                    "SELECT ended_by = '' FROM writer WHERE incarnation = ?", (self._incarnation,)
                ).fetchone()
                self._declared_dead = row != (True,)
            self._demand_own(connection)
        except (psycopg.Error, StoreError, OSError) as error:
            self._note_away(error)
        self._used_at = now

    def _use(self, connection: PostgresConnection) -> PostgresConnection:
        connection.raw.add_notice_handler(self._on_notice)
        self._connection = connection
        return connection

    def _on_notice(self, notice: psycopg.errors.Diagnostic) -> None:
        """Collect the server's warnings, except those of a shutdown: a commit that a shutdown interrupts gets no
        answer.
        """
        if notice.severity_nonlocalized == "WARNING" and notice.sqlstate not in AWAY:
            self._warnings.append(notice.message_primary or "a warning without text")

    def _drop(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()

    def _note_away(self, error: Exception) -> None:
        self._drop()
        if self.fault is None:
            self.fault = StoreFault(StoreFaultKind.AWAY, str(translate(error)))
            log.error("queue.database_away", reason=self.fault.reason)

    def _note_back(self) -> None:
        if self.fault is not None:
            log.warning("queue.database_back")
            self.fault = None

    def close(self) -> None:
        self._drop()
