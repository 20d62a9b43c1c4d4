"""`smtpmesh queue repair`: moves everything readable of a damaged queue into a new database (salvage.py).

    lock              no other process has the queue open, or can open it meanwhile
    check             what SQLite finds wrong; without problems nothing is done unless forced
    build             `damaged-TIME/new.db`, from a copy of the old files, because opening them would change their log
    rename            to `damaged-TIME.ready`: the new database is complete
    move              spool files that no message names, then the old database, into `damaged-TIME`
    rename            to `queue.db`

If it is interrupted before the first rename, nothing has changed. After that the queue does not start until `queue
repair` has been run again and has done the remaining steps: the old log would destroy the new database. A repair needs
free space for two copies of the database. Pages that SQLite cannot reach are not searched."""

import contextlib
import os
import shutil
import sqlite3
from collections.abc import Callable, Iterator
from datetime import datetime
from pathlib import Path

from smtp_edge.base.storage.errors import StoreError
from smtp_edge.base.storage.spool import INCOMING, SPOOL, create_directories, sync, sync_directory
from smtp_edge.config.file_lookup import exists, is_file
from smtp_edge.core.queue.folder.layout import DAMAGED, DATABASE, LOCK, PARTS, READY, DirectoryLock, find_ready
from smtp_edge.core.queue.folder.remote import find_remote
from smtp_edge.core.queue.folder.wal_check import count_lost_commits
from smtp_edge.core.queue.sql.read import find_spooled
from smtp_edge.core.queue.sql.schema.rows import PAGE_BYTES, SCHEMA_VERSION
from smtp_edge.core.queue.sqlite.salvage import Salvage, SalvageReport
from smtp_edge.envelope import Recipient

PROBLEMS_MAX = 20
BUILT = "new.db"
REPORT = "report.txt"
LOST_COMMITS = "transactions in the log cannot be read"


def check(directory: Path) -> list[str]:
    """Return the first problems that SQLite finds. Raises StoreError if the queue is in use or does not exist."""
    with _locked(directory):
        return _check(directory)


def repair(
    directory: Path, *, class_of: Callable[[Recipient], str], at: datetime, force: bool = False
) -> SalvageReport:
    """Repair a queue that has problems, or any queue if `force` is set.

    `class_of` returns the class of a recipient. If StoreError is raised, nothing was changed.
    """
    with _locked(directory):
        report = SalvageReport(problems=_check(directory))
        ready = find_ready(directory)
        if not (report.problems or force):
            return report
        folder = ready.with_suffix("") if ready is not None else directory / f"{DAMAGED}{at:%Y%m%d-%H%M%S}"
        try:
            if ready is None:
                ready = _build(directory, folder, report, class_of, at)
            else:
                report.problems.append(f"its findings are in {folder / REPORT}")
            report.files = _finish(directory, folder, ready)
        except OSError as error:
            raise StoreError(f"{directory} cannot be repaired: {error}") from error
        report.folder = folder
        return report


@contextlib.contextmanager
def _locked(directory: Path) -> Iterator[None]:
    """Hold the lock of a queue directory. Raises StoreError if the queue is missing, in use or in PostgreSQL."""
    if not exists(directory / DATABASE) and not exists(directory / SPOOL):
        raise StoreError(f"there is no queue in {directory}")
    remote = find_remote(directory)
    if remote is not None:
        raise StoreError(f"the queue is in {remote.url}: repair it with the tools of PostgreSQL")
    lock = DirectoryLock(directory)
    lock.acquire("repair")
    try:
        _give_to_owner(directory / LOCK, directory)
        yield
    finally:
        lock.release()


def _check(directory: Path) -> list[str]:
    """Return the problems of the database files. They are opened read-only, so that the log is not changed."""
    database = directory / DATABASE
    if find_ready(directory) is not None:
        return ["an earlier repair was interrupted"]
    if not exists(database):
        return ["there is no database"]
    lost = count_lost_commits(database)
    problems = [f"{lost} {LOST_COMMITS}"] if lost else []
    try:
        with contextlib.closing(sqlite3.connect(f"file:{database}?mode=ro", uri=True)) as connection:
            version = connection.execute("PRAGMA user_version").fetchone()[0]
            results = connection.execute(f"PRAGMA integrity_check({PROBLEMS_MAX})").fetchall()
    except sqlite3.Error as error:
        return [*problems, str(error)]
    if version > SCHEMA_VERSION:
        raise StoreError(f"{database} was written by a newer release: repair it with that one")
    return problems + [line for (text,) in results if text != "ok" for line in str(text).splitlines()]


# -- the new database --------------------------------------------------------------------------------------------------


def _build(
    directory: Path, folder: Path, report: SalvageReport, class_of: Callable[[Recipient], str], at: datetime
) -> Path:
    """Build and sync the new database. If OSError or StoreError is raised, nothing was changed."""
    folder.mkdir(mode=0o700)
    try:
        create_directories(directory)
        _give_to_owner(directory / SPOOL, directory)
        _give_to_owner(directory / SPOOL / INCOMING, directory)
        with _open_copy(directory, folder / "reading") as old, _open_new(folder / BUILT) as new:
            new.execute("BEGIN")
            Salvage(old, new, directory / SPOOL, folder, report, class_of, at).run()
            report.holes |= any(problem.endswith(LOST_COMMITS) for problem in report.problems)
            new.execute("COMMIT")
        shutil.rmtree(folder / "reading")
        report.folder = folder
        report.files = len(_find_strays(directory, folder / BUILT))
        (folder / REPORT).write_text("\n".join(report.lines()) + "\n", encoding="utf-8")
        for path in (folder, *folder.rglob("*")):
            sync(path)
            _give_to_owner(path, directory)
    except BaseException as error:
        shutil.rmtree(folder, ignore_errors=True)
        if isinstance(error, sqlite3.Error):
            raise StoreError(f"the new database cannot be written: {error}; nothing was changed") from error
        raise
    ready = directory / f"{folder.name}{READY}"
    (folder / BUILT).rename(ready)
    sync_directory(directory)
    return ready


@contextlib.contextmanager
def _open_copy(directory: Path, work: Path) -> Iterator[sqlite3.Connection]:
    """Copy the database and its log into the new folder `work`, and open the copy."""
    work.mkdir()
    for part in PARTS[:2]:  # SQLite creates the -shm file again
        if exists(directory / (DATABASE + part)):
            shutil.copyfile(directory / (DATABASE + part), work / (DATABASE + part))
    with contextlib.closing(sqlite3.connect(work / DATABASE)) as connection:
        yield connection


@contextlib.contextmanager
def _open_new(path: Path) -> Iterator[sqlite3.Connection]:
    """Open the new database without a log, which the rename would leave behind. It is synced when it is complete."""
    with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.execute(f"PRAGMA page_size = {PAGE_BYTES}")
        connection.execute("PRAGMA journal_mode = MEMORY")
        connection.execute("PRAGMA synchronous = OFF")
        yield connection


# -- replace it -------------------------------------------------------------------------------------------------------


def _finish(directory: Path, folder: Path, ready: Path) -> int:
    """Replace the old database with the new one, and return how many spool files were set aside. Safe to repeat."""
    strays = _find_strays(directory, ready)
    for file in strays:
        (folder / SPOOL).mkdir(exist_ok=True)
        _give_to_owner(folder / SPOOL, directory)
        file.rename(folder / SPOOL / file.name)
    for part in PARTS:
        if exists(directory / (DATABASE + part)):
            (directory / (DATABASE + part)).rename(folder / (DATABASE + part))
    for place in (folder, directory):  # the old log must be gone before the new database appears
        sync_directory(place)
    ready.rename(directory / DATABASE)
    sync_directory(directory)
    return len(strays)


def _find_strays(directory: Path, database: Path) -> list[Path]:
    """Return the spool files that no entry names. A start would remove them, but their entries may have been lost."""
    with contextlib.closing(sqlite3.connect(database)) as connection:
        named = find_spooled(connection)
    return sorted(file for file in (directory / SPOOL).iterdir() if is_file(file) and file.name not in named)


def _give_to_owner(path: Path, directory: Path) -> None:
    """Give a file that root has created to the owner of the queue, so that the node can open it."""
    if os.geteuid() == 0:
        owner = directory.stat()
        os.chown(path, owner.st_uid, owner.st_gid)
