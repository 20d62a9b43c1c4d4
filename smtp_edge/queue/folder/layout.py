"""The files of a queue directory, and checks before a store opens it.

    queue.db, -wal, -shm    the database (sqlite_store.py)
    spool/                  mail data above the inline limit (spool.py)
    lock                    held by the process that has the queue open (directory_lock.py)
    offers                  peers that may have mail whose transfer was interrupted (peer_offers.py)
    reserve                 disk space for settlements on a full disk (disk_reserve.py)
    database                names the PostgreSQL database that has the mail instead (remote_queue.py)
    damaged-TIME/           old files after a repair; never read again (repair.py)
    damaged-TIME.ready      the database built by a repair, until it replaces the old one

Other files are ignored and left alone."""

from __future__ import annotations

from pathlib import Path

from smtp_edge.queue.errors import StoreError
from smtp_edge.queue.folder.wal_check import count_lost_commits
from smtp_edge.queue.spool import SPOOL

DATABASE = "queue.db"
PARTS = ("", "-wal", "-shm")
"""Suffixes of the database's files."""
DAMAGED = "damaged-"
READY = ".ready"


def find_ready(directory: Path) -> Path | None:
    """Return the database of a repair that was interrupted before its last step, or None."""
    return next(iter(sorted(directory.glob(f"{DAMAGED}*{READY}"))), None)


def demand_no_repair(directory: Path) -> None:
    """Raise StoreError if a repair was interrupted, because the database or its log may then be missing."""
    if find_ready(directory) is not None:
        raise StoreError(f"a repair of {directory} was interrupted: run `smtpmesh queue repair` to finish it")


def demand_whole_log(directory: Path) -> None:
    """Raise StoreError if the log is damaged in the middle. SQLite would silently drop all later transactions."""
    lost = count_lost_commits(directory / DATABASE)
    if lost:
        what = f"{lost} transactions in {DATABASE}-wal cannot be read although they had been synced"
        raise StoreError(
            f"the queue's database is damaged ({what}): run `smtpmesh queue repair` to continue without them"
        )


def demand_fresh(directory: Path) -> None:
    """Raise StoreError if a new queue already has spool files. They belong to a database that was removed."""
    files = [file for file in (directory / SPOOL).iterdir() if file.is_file()]
    if files:
        count = f"{len(files)} spool file{'s' if len(files) > 1 else ''}"
        way_out = "restore the database, or run `smtpmesh queue repair --force` to begin a new one and keep the files"
        raise StoreError(f"{directory / DATABASE} is empty, but there is mail data of messages ({count}): {way_out}")
