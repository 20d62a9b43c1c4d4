"""Group commit: one thread owns the writing connection and commits all waiting changes in one transaction.

    submit ──> waiting ──> BEGIN, every waiting change, COMMIT (one sync) ──> all futures, in one call of the loop

The next batch collects while a commit waits for the disk, and while the event loop is busy: a commit costs nearly as
much processor time as a message. A future is done only after its COMMIT has returned. One failing change does not
affect the others: the batch is rolled back and its changes run again one by one.

If the caller of a change is cancelled, the commit still counts. Claims in its result are then given back, or they would
wait until the next start.
"""

import asyncio
import contextlib
import queue
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import structlog

from router.value import value
from smtp_edge.base.monitoring.stall import Stall
from smtp_edge.base.runtime.loop_batch import Batch
from smtp_edge.base.storage.errors import StoreError, StoreFault, StoreFaultKind
from smtp_edge.core.queue.entry import Claim
from smtp_edge.core.queue.sql.schema.connection import Connection
from smtp_edge.core.queue.sql.schema.totals import TotalsChanges
from smtp_edge.core.queue.sql.writing.changes import Change

log = structlog.get_logger()

BATCH_COUNT_MAX = 256
"""Most changes in one commit. More would save few syncs, and would delay the first change."""


@dataclass(slots=True, eq=False)
class Job[T]:
    """A change to the queue that waits for the writer thread, with the future that receives its result."""

    change: Change[T]
    future: asyncio.Future[T]

    def apply(self, connection: Connection) -> JobResult:
        """Make this one change in the open transaction, without combining it with others in bulk statements."""
        totals = TotalsChanges()
        return JobResult(self, self.change.apply(connection, totals), totals)


@value
class JobResult:
    """The result of a committed change, or the error of a change that was not made.

    If both `totals` and `error` are set, the change was committed, but perhaps not on all disks that should have it.
    """

    job: Job[Any]
    result: Any = None
    totals: TotalsChanges | None = None
    error: StoreError | None = None


class GroupCommitWriter(ABC):
    """The thread that commits all waiting changes to the queue in one transaction.

    Create it on the event loop that submits the changes. `on_committed` is called on that loop with the changes to the
    queue's totals, and `on_abandoned` with claims whose caller was cancelled. `remove_file` is called on the thread,
    and removes a spool file that is no longer needed.
    """

    def __init__(
        self,
        remove_file: Callable[[str], None],
        on_committed: Callable[[Sequence[TotalsChanges]], None],
        on_abandoned: Callable[[Sequence[Claim]], None],
    ) -> None:
        self._remove_file = remove_file
        self._on_committed = on_committed
        self._on_abandoned = on_abandoned
        self._loop = asyncio.get_running_loop()
        self._waiting: queue.SimpleQueue[Job[Any] | None] = queue.SimpleQueue()
        self.submitted = Batch(self._hand_over)
        """The changes that the thread gets at the loop's next lull. Flush them before calling `stop`."""
        self._pending: set[Job[Any]] = set()
        self._refusable: dict[Job[Any], bool] = {}
        """The new mail that the thread has not begun to write. A job belongs to the thread that pops it from here."""
        self.stall = Stall()
        """For how long changes have waited without the end of any commit."""
        self._thread = threading.Thread(target=self._run, name="queue-writer", daemon=True)
        self.fault: StoreFault | None = None
        """The reason why the queue accepts no changes now, or None. Only the writing thread sets it."""
        self.commits = 0
        """The number of transactions that have been committed."""

    @property
    def trouble(self) -> StoreFault | None:
        """The fault, or one that the writing thread cannot report because it is blocked."""
        return self.fault

    def start(self) -> None:
        self._thread.start()

    async def submit[T](self, change: Change[T]) -> T:
        """Commit a change, and return its result once the change is on stable storage.

        If StoreError is raised, nothing was changed. With StoreDoubt the change counts as not made, but may be on disk.
        """
        if self.fault is not None and self.fault.kind is StoreFaultKind.STOPPED:
            raise self.fault.error
        job: Job[T] = Job(change, self._loop.create_future())
        self._pending.add(job)
        if change.client_waits:
            self._refusable[job] = True
        self._enqueue(job)
        try:
            return await job.future
        finally:
            self._pending.discard(job)

    def measure_stall(self, now: float) -> None:
        """Update `stall`. Mail that was refused stays in the thread's queue, so that refusing it ends no stall."""
        self.stall.measure(now, is_waiting=bool(self._pending) or not self._waiting.empty())

    def refuse_waiting_mail(self, fault: StoreFault) -> None:
        """Fail the new mail that waits behind the running commit, so that its clients can turn to another node."""
        for job in list(self._refusable):
            if self._refusable.pop(job, False) and not job.future.done():
                job.future.set_exception(fault.error)

    def _enqueue(self, job: Job[Any]) -> None:
        """Pass a job to the thread. The simulator has no thread, and overrides this."""
        self.submitted.add(job)

    def _hand_over(self, jobs: Sequence[Job[Any]]) -> None:
        for job in jobs:
            self._waiting.put(job)

    def stop(self) -> None:
        """Commit the pending changes, and block until the thread has ended."""
        self._waiting.put(None)
        self._thread.join()

    # -- on the thread -------------------------------------------------------------------------------------------------

    @abstractmethod
    def commit(self, batch: Sequence[Job[Any]]) -> list[JobResult]:
        """Commit a batch, and return one result for each of its jobs."""

    def recover(self) -> None:  # noqa: B027
        """Try to recover from a fault. Called before each batch, and every `wait_s` while the writer is idle."""

    def clean_up(self, results: Sequence[JobResult]) -> None:
        """Remove the spool files that a batch has freed. Called after the callers have been answered."""
        for item in results:
            if item.totals is not None:
                for name in item.totals.unlinked:
                    self._remove_file(name)

    @property
    def wait_s(self) -> float | None:
        """How long the thread waits for changes before it calls `recover`. None means without limit."""
        return None

    @abstractmethod
    def close(self) -> None:
        """Close the connection, at the end of the thread."""

    def _run(self) -> None:
        reason = "the queue is closed"
        try:
            try:
                while self._step():
                    pass
            finally:
                self.close()
        except BaseException as error:  # after any error, every caller must get a failure
            # Event queue.writer_failed: The thread that writes the queue has ended. Restart the node.
            log.error("queue.writer_failed", exc_info=error)
            reason = f"the queue's writer has failed, restart the node: {error}"
        self.fault = StoreFault(StoreFaultKind.STOPPED, reason)
        self._call(self._fail_all)

    def _step(self) -> bool:
        """Commit one batch. Return False if the writer has been stopped."""
        batch, go_on = self._collect()
        self.recover()
        if batch:
            results = self.commit(batch)
            self._call(lambda: self._deliver(results))
            self.clean_up(results)
        return go_on

    def _collect(self) -> tuple[list[Job[Any]], bool]:
        """Return the waiting jobs, and False as the second value if the writer has been stopped."""
        batch: list[Job[Any]] = []
        with contextlib.suppress(queue.Empty):
            job = self._waiting.get(timeout=self.wait_s)
            while job is not None:
                is_refused = job.change.client_waits and not self._refusable.pop(job, False)
                if not is_refused and not job.future.cancelled():
                    batch.append(job)
                if len(batch) >= BATCH_COUNT_MAX:
                    return batch, True
                job = self._waiting.get_nowait()
            return batch, False
        return batch, True

    def _call(self, function: Callable[[], None]) -> None:
        """Have the event loop call a function."""
        with contextlib.suppress(RuntimeError):  # the loop is closed, and nobody waits
            self._loop.call_soon_threadsafe(function)

    # -- on the loop ---------------------------------------------------------------------------------------------------

    def _deliver(self, results: Sequence[JobResult]) -> None:
        """Pass the results of a batch to their callers. Claims that no caller receives are given back."""
        self.stall.end()
        self._on_committed([item.totals for item in results if item.totals is not None])
        for item in results:
            future = item.job.future
            if item.error is None and not future.done():
                future.set_result(item.result)
                continue
            if item.error is not None and not future.done():
                future.set_exception(item.error)
            if item.totals is not None and (claims := item.job.change.claims_in(item.result)):
                self._on_abandoned(claims)

    def _fail_all(self) -> None:
        assert self.fault is not None
        for job in self._pending:
            if not job.future.done():
                job.future.set_exception(self.fault.error)
        self._pending.clear()
