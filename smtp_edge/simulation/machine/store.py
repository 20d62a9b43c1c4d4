"""Runs the real SQLite queue on a simulated disk, with timers in virtual time in place of its writer thread.

A commit takes effect halfway through its simulated duration. A process can therefore be killed before the commit, or
after the commit but before the caller learns of it. On a hung disk, the second half does not end.
"""

import contextlib
import sqlite3
from collections.abc import Callable, Sequence
from datetime import datetime
from typing import Any

from smtp_edge.config.settings import QueueSettings
from smtp_edge.core.queue.sql.writing.group_commit import Job, JobResult
from smtp_edge.core.queue.sqlite.store import SQLiteStore
from smtp_edge.core.queue.sqlite.writer import DiskReserve, SQLiteWriter
from smtp_edge.features.copies.store import CopiedStore, CopyingWriter
from smtp_edge.simulation.machine.disk import Disk, DiskFault

LOG_PAGES_MAX = 64
"""The size limit of a simulated queue's write-ahead log. It is small because each simulated kill copies the log."""


class SteppedWriter(SQLiteWriter):
    """A writer for the SQLite queue that commits from a timer instead of a thread, and fails when the simulated disk
    does.
    """

    disk: Disk
    _busy = False
    _closed = False
    _half_s = 0.0
    """Half the duration of the current commit."""

    def start(self) -> None:
        """Do nothing, because the simulated writer has no thread to start."""

    def stop(self) -> None:
        """Commit the pending writes, and close the database connection."""
        self._waiting.put(None)
        self._run()

    def now(self) -> float:
        return self._loop.time()

    def _enqueue(self, job: Job[Any]) -> None:
        self._waiting.put(job)
        self._plan_step()

    def _plan_step(self) -> None:
        """Begin a commit, unless one is under way."""
        if not self._busy:
            self._busy = True
            self._half_s = self.disk.commit_s / 2
            self._loop.call_later(self._half_s, self._take_step)

    def _take_step(self) -> None:
        """Commit the waiting writes, halfway through the commit's simulated duration."""
        self._step()
        self._loop.call_later(self._half_s, self.disk.run_when_ready, self._end_step)

    def _end_step(self) -> None:
        """End a commit, and plan the next one if writes wait or the writer has work that is due later."""
        self._busy = False
        if not self._waiting.empty():
            self._plan_step()
        elif self.wait_s is not None and not self._closed:
            self._loop.call_later(self.wait_s, self._plan_step)

    def close(self) -> None:
        self._closed = True
        super().close()

    def _collect(self) -> tuple[list[Job[Any]], bool]:
        return ([], True) if self._waiting.empty() else super()._collect()

    def _call(self, function: Callable[[], None]) -> None:
        self._loop.call_later(self._half_s, self.disk.run_when_ready, function)

    def _commit_once(self, batch: Sequence[Job[Any]]) -> list[JobResult]:
        fault = self.disk.fault
        if fault is DiskFault.FAILING:
            raise fault.build_sqlite_error()
        # On a full disk, the reserve has space for the changes that add no mail.
        if fault is DiskFault.FULL and any(job.change.adds_mail for job in batch):
            raise fault.build_sqlite_error()
        return super()._commit_once(batch)


class SteppedCopyingWriter(SteppedWriter, CopyingWriter):
    """A simulated queue writer that also passes each commit's changes on to be copied to another relay."""


class _NoReserve(DiskReserve):
    def acquire(self) -> None:
        """Do nothing: a simulated disk is full only when a test says so."""


class SimulatedStore(SQLiteStore):
    """The real SQLite message store, set up to keep its files on a simulated disk and to run in virtual time."""

    _writer_type: type[SQLiteWriter] = SteppedWriter

    def __init__(self, disk: Disk, settings: QueueSettings, *, incarnation: str, clock: Callable[[], datetime]) -> None:
        directory = disk.folder / "queue"
        super().__init__(directory, settings, incarnation=incarnation, clock=clock)
        self._disk = disk
        self._reserve = _NoReserve(directory)
        self._connections: list[sqlite3.Connection] = []

    def close_files(self) -> None:
        """Close all files without writing what is in memory, after the process was killed."""
        for connection in self._connections:
            with contextlib.suppress(sqlite3.Error):
                connection.close()
        self._offers.close()
        self._lock.release()

    def _create_writer(self, connection: sqlite3.Connection) -> SQLiteWriter:
        writer = super()._create_writer(connection)
        assert isinstance(writer, SteppedWriter)
        writer.disk = self._disk
        return writer

    def _connect(self) -> sqlite3.Connection:
        connection = super()._connect()
        connection.execute(f"PRAGMA wal_autocheckpoint = {LOG_PAGES_MAX}")
        self._connections.append(connection)
        return connection

    def _test_disk(self) -> None:
        if self._disk.fault is not None:
            raise self._disk.fault.build_os_error()


class SimulatedCopiedStore(SimulatedStore, CopiedStore):
    """A simulated message store that also sends a second copy of its mail to another relay (`copies = 2`)."""

    _writer_type = SteppedCopyingWriter
