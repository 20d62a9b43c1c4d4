"""The files of a queue directory, and checks before a store opens it.

    queue.db, -wal, -shm    the database (sqlite/store.py)
    spool/                  mail data above the inline limit (spool.py)
    lock                    held by the process that has the queue open (this module)
    offers                  peers that may have mail whose transfer was interrupted (peer_offers.py)
    reserve                 disk space for settlements on a full disk (sqlite/writer.py)
    database                names the PostgreSQL database that has the mail instead (remote.py)
    confirmed, timeline,    what that database must have, and what it has lost (features/postgres)
      lost-commits, standbys
    damaged-TIME/           old files after a repair; never read again (repair.py)
    damaged-TIME.ready      the database built by a repair, until it replaces the old one

Other files are ignored and left alone."""

import contextlib
import fcntl
import os
from pathlib import Path

from gossip.durable_file import read_at, write_all
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.base.storage.spool import SPOOL
from smtp_edge.config.file_lookup import is_file, list_folder
from smtp_edge.core.queue.folder.wal_check import count_lost_commits

DATABASE = "queue.db"
PARTS = ("", "-wal", "-shm")
"""Suffixes of the database's files."""
DAMAGED = "damaged-"
READY = ".ready"


def find_ready(directory: Path) -> Path | None:
    """Return the database of a repair that was interrupted before its last step, or None."""
    return next(iter(list_folder(directory, f"{DAMAGED}*{READY}")), None)


def demand_no_repair(directory: Path) -> None:
    """Raise StoreError if a repair was interrupted, because the database or its log may then be missing."""
    if find_ready(directory) is not None:
        raise StoreError(f"a repair of {directory} was interrupted: run `smtpmesh queue repair` to finish it")


def demand_whole_log(directory: Path) -> None:
    """Raise StoreError if SQLite's write-ahead log is damaged in the middle.

    SQLite would silently drop all transactions after the damage.
    """
    lost = count_lost_commits(directory / DATABASE)
    if lost:
        what = f"{lost} transactions in {DATABASE}-wal cannot be read although they had been synced"
        raise StoreError(
            f"the queue's database is damaged ({what}): run `smtpmesh queue repair` to continue without them"
        )


def demand_fresh(directory: Path) -> None:
    """Raise StoreError if a new queue already has spool files. They belong to a database that was removed."""
    files = [file for file in (directory / SPOOL).iterdir() if is_file(file)]
    if files:
        count = f"{len(files)} spool file{'s' if len(files) > 1 else ''}"
        way_out = "restore the database, or run `smtpmesh queue repair --force` to begin a new one and keep the files"
        raise StoreError(f"{directory / DATABASE} is empty, but there is mail data of messages ({count}): {way_out}")


# -- the lock ----------------------------------------------------------------------------------------------------------

LOCK = "lock"


class DirectoryLock:
    """An exclusive lock on a queue directory, which the kernel releases when the process ends.

    The lock file is never removed, because two processes could then lock two different files.
    """

    def __init__(self, directory: Path) -> None:
        self._path = directory / LOCK
        self._descriptor = -1

    def acquire(self, incarnation: str) -> str:
        """Take the lock, and return the `incarnation` of its previous holder, if that is known.

        Raises StoreError, which names the process that holds it.
        """
        descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            holder = os.read(descriptor, 200).decode("ascii", "replace").partition(" ")[0] or "unknown"
            os.close(descriptor)
            raise StoreError(
                f"{self._path.parent} is in use by process {holder}: two nodes cannot share a queue; "
                "stop the other one or give this one its own node.data_dir"
            ) from error
        self._descriptor = descriptor
        previous = ""
        with contextlib.suppress(OSError):  # the lock holds on a full disk too
            previous = read_at(descriptor, 200, 0).decode("ascii", "replace").partition(" ")[2].strip()
            os.ftruncate(descriptor, 0)
            write_all(descriptor, f"{os.getpid()} {incarnation}\n".encode())
        return previous

    def release(self) -> None:
        """Release the lock; harmless if it is not held."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1
