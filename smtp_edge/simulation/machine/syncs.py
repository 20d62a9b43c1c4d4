"""Records what the relays of a simulation sync, and builds from it what a power cut leaves of a folder.

    a file        keeps the length that it had at its last `os.fsync`
    a folder      keeps the names that it had at its last `os.fsync`, so unlinked and replaced files come back
    a database    keeps what it had at its last commit with `PRAGMA synchronous = FULL`

This is the least that POSIX and SQLite promise. Real file systems usually keep more.
"""

import os
import shutil
import sqlite3
import stat
import tempfile
import threading
import weakref
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from itertools import count
from pathlib import Path
from typing import Any
from unittest import mock

from smtp_edge.simulation.machine.partial_io import work_in_part

MEMORY_FOLDER = "/dev/shm"
"""Where Linux keeps files in memory, so that a sync costs nothing."""
FULL = 2
"""The lowest value of `PRAGMA synchronous` with which SQLite syncs its write-ahead log at each commit."""
MAGIC = b"SQLite format 3"
"""The bytes with which the file of an SQLite database begins."""
LOG = "-wal"
"""The suffix of a database's write-ahead log."""
LOG_INDEX = "-shm"
"""The suffix of the index of a write-ahead log, which SQLite rebuilds."""


@dataclass(eq=False)
class _Inode:
    """What is durable of a file or a folder."""

    size_bytes: int = 0
    names: dict[str, _Inode] = field(default_factory=dict)
    link: Path | None = None
    """A hard link that preserves the content of a file after it is unlinked. A folder has none."""
    synced_database: _DatabaseCopy | None = None
    """The database as it was before its unsynced commits, or None if it has none."""

    def has_unsynced_content(self) -> bool:
        """Return True if a power cut would undo a commit to this database, or shorten this file."""
        return bool(self.synced_database) or self.has_unsynced_end()

    def has_unsynced_end(self) -> bool:
        """Return True for a file that has grown since its last sync, unless SQLite syncs it."""
        if self.link is None or self.link.stat().st_size <= self.size_bytes:
            return False
        with self.link.open("rb") as file:
            return file.read(len(MAGIC)) != MAGIC


class Syncs:
    """The syncs on all disks of a mesh, whose folders are below `root`."""

    def __init__(self) -> None:
        self._inodes: dict[int, _Inode] = {}
        self._numbers = count()
        self._temporary: tempfile.TemporaryDirectory[str] | None = None

    @cached_property
    def root(self) -> Path:
        """A temporary folder, in memory if the system can do that."""
        parent = MEMORY_FOLDER if os.access(MEMORY_FOLDER, os.W_OK) else None
        self._temporary = tempfile.TemporaryDirectory("", "smtpmesh-simulation-", parent, ignore_cleanup_errors=True)
        return Path(self._temporary.name)

    def close(self) -> None:
        """Remove all disks."""
        if self._temporary is not None:
            self._temporary.cleanup()

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Record the syncs that this thread makes during the block, and watch the databases that it opens."""
        thread = threading.get_ident()
        device = self.root.stat().st_dev
        fsync = os.fsync
        connect = sqlite3.connect

        def sync(descriptor: int) -> None:
            fsync(descriptor)
            if threading.get_ident() == thread and os.fstat(descriptor).st_dev == device:
                self._record(descriptor)

        def open_database(path: str | Path, **options: Any) -> sqlite3.Connection:
            if not str(path).startswith(str(self.root)):
                return connect(path, **options)  # type: ignore[no-any-return]
            is_new = not os.path.exists(path)
            connection = connect(path, factory=_WatchedConnection, **options)
            connection.inode = self._get_inode(os.stat(path).st_ino)
            if is_new:  # SQLite syncs the folder when it creates a journal
                self._record_path(Path(path).parent)
            return connection

        with (
            mock.patch.multiple(os, fsync=sync, fdatasync=sync, create=True),
            mock.patch.object(sqlite3, "connect", open_database),
            work_in_part(self.root),
        ):
            yield

    def record_all(self, folder: Path) -> None:
        """Record that everything in a folder is durable."""
        for path in (folder, *folder.rglob("*")):
            self._record_path(path)

    def move(self, old: Path, new: Path) -> None:
        """Let `new`, which is a fresh copy of the folder `old`, inherit the record of its syncs."""
        for path in (new, *new.rglob("*")):
            inode = self._inodes.pop((old / path.relative_to(new)).stat().st_ino, None) or _Inode()
            self._inodes[path.stat().st_ino] = inode
            if inode.link is not None:
                inode.link.unlink()
                inode.link.hardlink_to(path)

    def copy_durable(self, folder: Path, target: Path) -> None:
        """Fill the empty folder `target` with what a power cut leaves of `folder`."""
        self._copy_names(self._get_inode(folder.stat().st_ino), folder, target)

    def find_unsynced(self, folder: Path) -> Iterator[Path]:
        """Yield the paths below a folder that a power cut would remove, change or bring back."""
        durable = self._get_inode(folder.stat().st_ino).names
        present = {entry.name: self._inodes.get(entry.inode()) for entry in os.scandir(folder)}
        for name in {*durable, *present}:
            if name.endswith((LOG, LOG_INDEX)):
                continue
            inode = durable.get(name)
            has_other_file = inode is not present.get(name)
            if inode is None or has_other_file or inode.has_unsynced_content():
                yield folder / name
            elif inode.link is None:
                yield from self.find_unsynced(folder / name)

    def _copy_names(self, parent: _Inode, folder: Path, target: Path) -> None:
        """Copy the durable entries of `folder`, which `parent` lists, into `target` with their durable contents."""
        for name, inode in parent.names.items():
            if inode.link is None:
                (target / name).mkdir()
                self._copy_names(inode, folder / name, target / name)
            elif inode.synced_database is not None:
                inode.synced_database.write(target / name)
            elif not name.endswith((LOG, LOG_INDEX)):
                shutil.copyfile(inode.link, target / name)
                if (log := folder / f"{name}{LOG}").exists():
                    shutil.copyfile(log, target / log.name)
                if inode.has_unsynced_end():
                    os.truncate(target / name, inode.size_bytes)

    def _get_inode(self, number: int) -> _Inode:
        return self._inodes.setdefault(number, _Inode())

    def _record_path(self, path: Path) -> None:
        descriptor = os.open(path, os.O_RDONLY)
        try:
            self._record(descriptor)
        finally:
            os.close(descriptor)

    def _record(self, descriptor: int) -> None:
        """Record a sync: the present length of a file, or the present names in a folder."""
        status = os.fstat(descriptor)
        synced = self._get_inode(status.st_ino)
        if not stat.S_ISDIR(status.st_mode):
            synced.size_bytes = status.st_size
            return
        before = synced.names
        synced.names = {}
        for entry in list(os.scandir(descriptor)):
            inode = self._get_inode(entry.inode())
            synced.names[entry.name] = inode
            if inode.link is None and entry.is_file():
                inode.link = self.root / f"inode-{next(self._numbers)}"
                os.link(entry.name, inode.link, src_dir_fd=descriptor)
                weakref.finalize(inode, inode.link.unlink, missing_ok=True)
        for gone in set(before.values()).difference(synced.names.values()):
            if gone.link is not None and (status := gone.link.stat()).st_nlink == 1:  # this frees its content
                self._inodes.pop(status.st_ino, None)


class _DatabaseCopy:
    """The content of a database at one moment. `Connection.serialize` would need SQLite 3.36."""

    def __init__(self, source: sqlite3.Connection) -> None:
        self._memory = sqlite3.Connection(":memory:", check_same_thread=False)
        weakref.finalize(self, self._memory.close)
        source.backup(self._memory)

    def write(self, path: Path) -> None:
        """Create a database file with this content."""
        with closing(sqlite3.Connection(path)) as file:
            self._memory.backup(file)


class _WatchedConnection(sqlite3.Connection):
    """A connection that asks SQLite before each write whether the commit will be synced."""

    inode: _Inode
    _level = FULL

    def __del__(self) -> None:
        """Close the file, as the kernel does if a process is killed before it has stored the new connection."""
        self.close()

    def execute(self, sql: str, parameters: Any = (), /) -> sqlite3.Cursor:
        if not (self.in_transaction or sql.startswith(("SELECT", "PRAGMA"))):
            (self._level,) = super().execute("PRAGMA synchronous").fetchone()
            if self._level < FULL and self.inode.synced_database is None:
                self.inode.synced_database = _DatabaseCopy(self)
        cursor = super().execute(sql, parameters)
        if sql == "COMMIT" and self._level >= FULL:
            self.inode.synced_database = None
        return cursor
