"""The writer of the SQLite queue: commits batches, and handles a full, failing or damaged disk.

    well ──no space──> full: the log is emptied, then the reserve is freed; every `TRIAL_S` as when suspect
      ^  ──I/O error─> suspect: every change is refused; every `TRIAL_S` the log is emptied, then a test write
      (disk_faults.py) └─── the test has succeeded, and there is a reserve again ───┘
    any ──damage──> damaged: no new mail until the next start; stored mail is delivered as far as it can be read
        (or the database's files were removed or replaced, so that the next start would not find new mail)

A checkpoint follows a commit if the log has grown, and the file shrinks between commits (shrink.py). A commit first
allocates the space by which its checkpoint will enlarge the file, so the log can be emptied however full the disk is.
"""

import math
import os
import sqlite3
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import structlog

from smtp_edge.base.storage.disk_faults import FULL_ERRORS, find_fault, translate
from smtp_edge.base.storage.errors import StoreError, StoreFault, StoreFaultKind
from smtp_edge.config.file_lookup import exists
from smtp_edge.core.queue.entry import Claim
from smtp_edge.core.queue.folder.layout import DATABASE
from smtp_edge.core.queue.sql.schema.connection import Connection
from smtp_edge.core.queue.sql.schema.rows import PAGE_BYTES
from smtp_edge.core.queue.sql.schema.totals import TotalsChanges
from smtp_edge.core.queue.sql.writing.changes import Change
from smtp_edge.core.queue.sql.writing.group_commit import GroupCommitWriter, Job, JobResult
from smtp_edge.core.queue.sqlite.bulk_sql import apply_sets
from smtp_edge.core.queue.sqlite.checkpoint import WriteAheadLog
from smtp_edge.core.queue.sqlite.shrink import Shrinker

log = structlog.get_logger()

TRIAL_S = 1.0
"""The shortest time between two tests of a failing disk."""
UNMEASURED_COMMITS = 8
"""Of commits without new mail, one in so many allocates space. With more, the reserve has to cover more growth."""
PLACE_CHECK_S = 0.1
"""The shortest time between two checks that the database's files are in place. A lower value slows commits down."""


class Probe(Change[None]):
    """Write one page again as it is, so that the commit has to wait for the disk."""

    def apply(self, connection: Connection, totals: TotalsChanges) -> None:
        ((version,),) = connection.execute("PRAGMA user_version").fetchall()
        connection.execute(f"PRAGMA user_version = {version}")


class SQLiteWriter(GroupCommitWriter):
    """The thread that commits batches of changes to SQLite, and handles a full or failing disk.

    `test_disk` writes a test file and acquires `reserve` again, or raises. It is called on the thread.
    """

    def __init__(
        self,
        connection: sqlite3.Connection,
        wal: WriteAheadLog,
        directory: Path,
        *,
        test_disk: Callable[[], None],
        reserve: DiskReserve,
        remove_file: Callable[[str], None],
        on_committed: Callable[[Sequence[TotalsChanges]], None],
        on_abandoned: Callable[[Sequence[Claim]], None],
    ) -> None:
        super().__init__(remove_file, on_committed, on_abandoned)
        self._connection = connection
        self._wal = wal
        self._shrinker = Shrinker(connection, wal, directory)
        self._test_disk = test_disk
        self._reserve = reserve
        self._tested_at = 0.0
        self._doubtful_files: set[str] = set()
        """The spool files of commits that reported an error but may have reached the disk. They must be kept."""
        self._files = {path: path.stat() for path in (directory / DATABASE, directory / f"{DATABASE}-wal")}
        """The files that the connection has open. SQLite goes on writing to them if they lose their names."""
        self._place_checked_at = -math.inf

    def commit(self, batch: Sequence[Job[Any]]) -> list[JobResult]:
        """Commit a batch. If that fails, but the disk is not suspect, commit its changes one by one."""
        if self.fault is not None and self.fault.kind is StoreFaultKind.SUSPECT:
            return [JobResult(job, error=self.fault.error) for job in batch]
        self._check_place()
        if self.fault is not None and self.fault.kind is StoreFaultKind.DAMAGED:
            refused = [JobResult(job, error=self.fault.error) for job in batch if job.change.adds_mail]
            if refused:
                others = [job for job in batch if not job.change.adds_mail]
                return refused + self._commit_or_split(others)
        return self._commit_or_split(batch)

    def _commit_or_split(self, batch: Sequence[Job[Any]]) -> list[JobResult]:
        try:
            return self._commit_once(batch)
        except Exception as error:
            self.note_error(error)
            new_fault = find_fault(error)
            if new_fault is not None and new_fault.kind is StoreFaultKind.FULL:
                return self._commit_on_full_disk(batch, new_fault)
            is_disk_suspect = self.fault is not None and self.fault.kind is StoreFaultKind.SUSPECT
            if len(batch) == 1 or is_disk_suspect:
                self._doubtful_files |= {job.change.file for job in batch} - {""}
                return [JobResult(job, error=translate(error)) for job in batch]
        return [result for job in batch for result in self.commit([job])]

    def _commit_on_full_disk(self, batch: Sequence[Job[Any]], fault: StoreFault) -> list[JobResult]:
        """Retry a batch that found the disk full, and refuse the changes in it that add new mail.

        The other changes get the space of the log, and then the reserve. If that is not enough, they are tried one by
        one.
        """
        urgent = [job for job in batch if _is_worth_the_reserve(job.change)]
        results = [JobResult(job, error=fault.error) for job in batch if not _is_worth_the_reserve(job.change)]
        if not urgent:
            return results
        has_emptied_log = self._wal.has_changes and self._empty_log()
        if has_emptied_log or self._reserve.release() or len(urgent) < len(batch):
            return results + self.commit(urgent)
        if len(urgent) == 1:
            return [*results, JobResult(urgent[0], error=fault.error)]
        return results + [result for job in urgent for result in self.commit([job])]

    def _commit_once(self, batch: Sequence[Job[Any]]) -> list[JobResult]:
        """Apply all jobs in one transaction and return their results. An exception rolls the transaction back."""
        connection = self._connection
        connection.execute("BEGIN IMMEDIATE")
        try:
            done = apply_sets(connection, batch)
            results = [done.get(job) or job.apply(connection) for job in batch]
            self._make_room(batch)
            connection.execute("COMMIT")
        except BaseException:
            if connection.in_transaction:  # SQLite has rolled back already if the disk was full
                connection.execute("ROLLBACK")
            raise
        if len(batch) != 1 or not isinstance(batch[0].change, Probe):  # an idle node must not send new memos
            self.commits += 1
        return results

    def _make_room(self, batch: Sequence[Job[Any]]) -> None:
        """Allocate the space that the open transaction needs in the database's file. Raises OSError."""
        is_due = self.fault is not None or self.commits % UNMEASURED_COMMITS == 0
        if is_due or any(job.change.adds_mail for job in batch):
            ((pages,),) = self._connection.execute("PRAGMA page_count").fetchall()
            self._reserve.extend_database(pages * PAGE_BYTES)

    def clean_up(self, results: Sequence[JobResult]) -> None:
        """Remove spool files and make a checkpoint if one is due. This delays the next batch, but no caller."""
        super().clean_up(results)
        try:
            self._wal.note(len(results))
        except sqlite3.Error as error:
            self.note_error(error)

    def _step(self) -> bool:
        go_on = super()._step()
        try:
            if go_on and self.fault is None:
                self._shrinker.step(self.now())
        except (sqlite3.Error, OSError, StoreError) as error:
            # Event queue.shrink_failed: The queue's file could not be made smaller. The node tries again after an hour.
            log.warning("queue.shrink_failed", reason=str(error))
            self.note_error(error)  # the tests of the disk empty the log, and end a fault that was not the queue's
        return go_on

    def close(self) -> None:
        self._connection.close()

    # -- faults --------------------------------------------------------------------------------------------------------

    def now(self) -> float:
        """Return monotonic seconds. The simulator overrides this."""
        return time.monotonic()

    def note_error(self, error: Exception) -> None:
        """Record the disk fault that an error of the writer or a reader indicates.

        Damage lasts until the next start.
        """
        fault = find_fault(error)
        if fault is not None:
            self._note_fault(fault)
        elif not isinstance(error, (StoreError, sqlite3.Error)):
            # Event queue.bug: The queue's writer had an unexpected error.
            log.error("queue.bug", exc_info=error)

    def _check_place(self) -> None:
        """Record a fault if a file of the database was removed or replaced, as by a restore under a running node."""
        now = self.now()
        if now - self._place_checked_at < PLACE_CHECK_S:
            return
        self._place_checked_at = now
        for path, opened in self._files.items():
            if _is_gone(path, opened):
                reason = f"{path} was removed or replaced while the node was running: restart the node"
                self._note_fault(StoreFault(StoreFaultKind.DAMAGED, reason))

    def _note_fault(self, fault: StoreFault) -> None:
        known = self.fault
        if known is not None and (known.kind is StoreFaultKind.DAMAGED or known == fault):
            return
        # Event queue.trouble: The queue's disk or database has begun to fail.
        log.error("queue.trouble", kind=fault.kind.value, reason=fault.reason)
        self.fault = fault
        if known is None:
            self._tested_at = self.now()

    @property
    def wait_s(self) -> float | None:
        return self._shrinker.wait_s if self.fault is None else TRIAL_S

    def recover(self) -> None:
        """Test a failing disk, at most every `TRIAL_S`."""
        fault = self.fault
        if fault is None or fault.kind is StoreFaultKind.DAMAGED or self.now() - self._tested_at < TRIAL_S:
            return
        self._tested_at = self.now()
        if not self._empty_log() and fault.kind is StoreFaultKind.SUSPECT:
            return
        try:
            self._test_disk()
            self._wal.try_commit()
        except Exception as error:
            if fault.kind is not StoreFaultKind.FULL:  # a full disk gets the reserve when a commit needs it
                self._reserve.release()
            self.note_error(error)
        else:
            # Event queue.trouble_over: The queue can be written again.
            log.warning("queue.trouble_over", reason=fault.reason)
            self.fault = None

    def _empty_log(self) -> bool:
        """Empty the write-ahead log, so that failed commits cannot reappear, and remove their spool files.

        Return False if the disk still fails.
        """
        try:
            self._wal.empty()
        except Exception as error:
            # Event queue.trouble_goes_on: An attempt to recover from a disk fault has failed.
            log.error("queue.trouble_goes_on", reason=str(error))
            return False
        for name in self._doubtful_files:
            self._remove_file(name)
        self._doubtful_files.clear()
        return True


def _is_worth_the_reserve(change: Change[Any]) -> bool:
    """Return False for new mail and for a probe. A reserve that is freed early goes to whatever fills the disk."""
    return not (change.adds_mail or isinstance(change, Probe))


def _is_gone(path: Path, opened: os.stat_result) -> bool:
    """Return True if `path` no longer leads to the file `opened`."""
    try:
        return not os.path.samestat(path.stat(), opened)
    except FileNotFoundError:
        return True
    except OSError:  # the commit shows whether the disk fails
        return False


# -- the reserve -------------------------------------------------------------------------------------------------------

RESERVE = "reserve"
RESERVE_BYTES_MAX = 8 * 1024 * 1024
"""The most disk space that is reserved for recording the outcomes of deliveries when the disk is full.

It is enough for some hundred outcomes. A checkpoint then frees the log, and the space is reserved again.
"""
SHARE = 32
"""The space that is reserved for use on a full disk is at most the size of the disk divided by this number."""


class DiskReserve:
    """Reserves the disk space for recording the outcomes of deliveries. Used on the writer's thread.

    A node with a full disk can refuse new mail, but it must record what a next hop has accepted, or the next start
    sends that mail again. A file holds that space. It is deleted when a commit finds no space, and new mail is refused
    until the file can be created again. The space that checkpoints need is held in the database's own file.
    """

    def __init__(self, directory: Path) -> None:
        self._path = directory / RESERVE
        self._database: int | None = None
        """A descriptor of the database's file. It stays open, because closing it would release SQLite's locks."""

    def acquire(self) -> None:
        """Reserve the space unless it is reserved already. If OSError is raised, no space is reserved."""
        if self._database is None:
            self._database = os.open(self._path.with_name(DATABASE), os.O_RDWR | os.O_CLOEXEC)
        if exists(self._path):
            return
        disk = os.statvfs(self._path.parent)
        descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            os.posix_fallocate(descriptor, 0, min(RESERVE_BYTES_MAX, disk.f_blocks * disk.f_frsize // SHARE))
        except OSError:
            self.release()
            raise
        finally:
            os.close(descriptor)

    def extend_database(self, size_bytes: int) -> None:
        """Make the database's file at least this large. Raises OSError if there is no space.

        SQLite ignores the zeros beyond its last page, and a checkpoint cuts off those that it does not need.
        """
        if self._database is None:
            return
        try:
            present_bytes = os.lseek(self._database, 0, os.SEEK_END)
            if present_bytes < size_bytes:
                os.posix_fallocate(self._database, present_bytes, size_bytes - present_bytes)
        except OSError as error:
            if error.errno in FULL_ERRORS:  # not every file system can allocate, and the commit shows other faults
                raise

    def close(self) -> None:
        """Close the database's file. Call this after SQLite has closed it."""
        if self._database is not None:
            os.close(self._database)
            self._database = None

    def release(self) -> bool:
        """Free the reserved space. Return False if there was no reserve."""
        try:
            self._path.unlink()
        except OSError:
            return False
        return True
