"""Simulates a relay's disk with a real folder, which a test can make full, slow, hung or faulty, back up and restore.

Each process gets its own copy of the folder. A copy that is made between two callbacks is exactly what `kill -9` leaves
behind, and nothing that the dead process still does can change it. A power cut leaves less (see `syncs`).
"""

import asyncio
import enum
import errno
import os
import shutil
import sqlite3
import stat
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from unittest import mock

from gossip.linkstate import NodeId
from smtp_edge.core.queue.folder.layout import DATABASE
from smtp_edge.simulation.machine.syncs import Syncs

COMMIT_S = 0.002
"""The duration of a commit on a healthy disk."""


class DiskFault(enum.Enum):
    """The reasons for which a simulated disk can refuse writes."""

    FULL = errno.ENOSPC, sqlite3.SQLITE_FULL
    FAILING = errno.EIO, sqlite3.SQLITE_IOERR

    def __init__(self, os_code: int, sqlite_code: int) -> None:
        self.os_code = os_code
        self.sqlite_code = sqlite_code

    def build_os_error(self) -> OSError:
        """Return the error that a write to a file would raise."""
        return OSError(self.os_code, os.strerror(self.os_code))

    def build_sqlite_error(self) -> sqlite3.Error:
        """Return the error that a commit would raise."""
        error = sqlite3.OperationalError(os.strerror(self.os_code))
        error.sqlite_errorcode = self.sqlite_code
        return error


@dataclass(frozen=True, slots=True)
class Backup:
    """A snapshot of a disk."""

    folder: Path
    memos: dict[NodeId, bytes] = field(default_factory=dict)


class Disk:
    """The simulated disk of one relay. Its contents are kept in a real folder below `syncs.root`."""

    def __init__(self, syncs: Syncs, commit_s: float = COMMIT_S) -> None:
        self._syncs = syncs
        self.folder = self._create_folder()
        """The real folder that has the disk's current contents. The path changes whenever a simulated process ends."""
        self.memos: dict[NodeId, bytes] = {}
        """The summaries of their queues (memos) that other relays have left with this one, by node id.

        A real relay keeps them in the state file of its gossip.
        """
        self.commit_s = commit_s
        self.usual_commit_s = commit_s
        """The duration of a commit while no fault slows the disk."""
        self.fault: DiskFault | None = None
        self._reader: sqlite3.Connection | None = None
        self.is_hung = False
        self._blocked: list[tuple[asyncio.AbstractEventLoop, Callable[[], None]]] = []

    @property
    def works(self) -> bool:
        """True unless the disk refuses writes or hangs."""
        return self.fault is None and not self.is_hung

    def set_hung(self, is_hung: bool) -> None:
        """Begin or end a hang. At its end, the work that has waited goes on in order, unless its process has ended."""
        self.is_hung = is_hung
        if not is_hung:
            for process, work in self._blocked:
                process.call_later(0, self.run_when_ready, work)
            self._blocked.clear()

    def run_when_ready(self, work: Callable[[], None]) -> None:
        """Call `work` in the running process: now, or when the disk no longer hangs."""
        if self.is_hung:
            self._blocked.append((asyncio.get_running_loop(), work))
        else:
            work()

    def open_queue(self) -> sqlite3.Connection | None:
        """Return a connection for looking at the queue, or None if there is no queue yet. The disk closes it."""
        path = self.folder / "queue" / DATABASE
        if self._reader is None and path.exists():
            self._reader = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
        return self._reader

    def close(self) -> None:
        """Close the connection of `open_queue`."""
        reader = self._reader
        self._reader = None
        if reader is not None:
            reader.close()

    def detach(self) -> Path:
        """Switch to a copy of the disk's folder, so that a killed process cannot change the contents any more.

        Returns the old folder, which the caller removes.
        """
        old = self.folder
        self.folder = self._copy(self.folder)
        self._syncs.move(old, self.folder)
        self.close()
        return old

    def forget_unsynced(self) -> None:
        """Lose what was written without a sync, as a power cut does. No process may be running."""
        self._switch_to(self.copy_durable())

    def find_unsynced(self) -> set[str]:
        """Return the relative paths that a power cut would remove, change or bring back."""
        return {path.relative_to(self.folder).as_posix() for path in self._syncs.find_unsynced(self.folder)}

    def copy_durable(self) -> Path:
        """Return a new folder with what a power cut would leave."""
        target = self._create_folder()
        self._syncs.copy_durable(self.folder, target)
        return target

    def back_up(self) -> Backup:
        """Take a snapshot. The relay may be running."""
        return Backup(self._copy(self.folder), dict(self.memos))

    def replace(self, backup: Backup | None) -> None:
        """Replace the contents with those of a backup, or with nothing. No process may be running."""
        self._switch_to(self._create_folder() if backup is None else self._copy(backup.folder))
        self.memos = {} if backup is None else dict(backup.memos)

    @contextmanager
    def refuse_writes(self, owner: object) -> Iterator[None]:
        """Let writes fail during the block if the disk has a fault.

        That affects the SQLite connections among the attributes of `owner`, and each sync of a file.
        """
        if (fault := self.fault) is None:
            yield
            return

        def sync(descriptor: int) -> None:
            if stat.S_ISREG(os.fstat(descriptor).st_mode):
                raise fault.build_os_error()
            fsync(descriptor)

        fsync = os.fsync
        connections = [
            value for value in getattr(owner, "__dict__", {}).values() if isinstance(value, sqlite3.Connection)
        ]
        _set_read_only(connections, True)
        try:
            with mock.patch.object(os, "fsync", sync):
                yield
        finally:
            _set_read_only(connections, False)

    def _switch_to(self, folder: Path) -> None:
        self.close()
        shutil.rmtree(self.folder)
        self.folder = folder
        self._syncs.record_all(folder)

    def _create_folder(self) -> Path:
        return Path(tempfile.mkdtemp(dir=self._syncs.root))

    def _copy(self, folder: Path) -> Path:
        target = self._create_folder()
        ignore = shutil.ignore_patterns("*-shm")
        return shutil.copytree(folder, target, ignore=ignore, copy_function=shutil.copyfile, dirs_exist_ok=True)


def _set_read_only(connections: list[sqlite3.Connection], on: bool) -> None:
    for connection in connections:
        try:
            connection.execute(f"PRAGMA query_only = {int(on)}")
        except sqlite3.ProgrammingError:  # the connection is closed
            continue
