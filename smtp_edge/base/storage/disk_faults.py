"""Classifies the disk and database errors of the SQLite queue, and decides how the queue reacts to each kind.

SQLite reports         meaning                                  consequence
FULL                   no space; nothing was synced             the reserve is used; 452
BUSY, LOCKED           another program holds the database       the change fails; 451
CORRUPT, NOTADB        a page is damaged                        no new mail until the next start; 451
any other I/O error    a write, a sync or a lock failed         suspect: see below; 451

**After a failed sync** the state of the disk is unknown: the kernel may have dropped the pages and marked them clean,
so that a second fsync succeeds without writing anything (Rebello and others, "Can Applications Recover from fsync
Failures?", 2020). Repeating a sync proves nothing. In WAL mode SQLite does this:

    a commit's sync fails       SQLite treats the frames as never written; the next commit overwrites them and syncs.
                                But the kernel still shows them whole: a start after a crash would believe them, and
                                append to frames that may not be on disk.
    a checkpoint's sync fails   SQLite counts nothing as copied and copies everything again later, unless an earlier
                                checkpoint had stopped half-way at a reader's snapshot: that half counts as copied.
    automatic checkpoints       run within a commit and hide their errors.

Therefore only the writer makes checkpoints, between commits and without readers, so that they are complete or not made
at all. While the disk is suspect nothing is committed: the log is first copied into the database, synced and truncated
(`PRAGMA wal_checkpoint(TRUNCATE)`), then a test write must succeed. A start does the same before it reads the queue.

Not covered: another program that reads the database during a checkpoint whose sync fails."""

import errno
import sqlite3

from smtp_edge.base.monitoring.error_text import describe_error
from smtp_edge.base.storage.errors import StoreDoubt, StoreError, StoreFault, StoreFaultKind

_DAMAGE = frozenset({sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB})
_DISK = frozenset(
    {
        sqlite3.SQLITE_IOERR,
        sqlite3.SQLITE_CANTOPEN,
        sqlite3.SQLITE_READONLY,
        sqlite3.SQLITE_PROTOCOL,
        sqlite3.SQLITE_PERM,
        sqlite3.SQLITE_NOLFS,
    }
)
FULL_ERRORS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
WAY_OUT = "stop the node and run `smtpmesh queue repair`"


def find_fault(error: Exception) -> StoreFault | None:
    """Return the lasting disk fault that an exception indicates, or None if it affects only the failed write."""
    if isinstance(error, OSError):
        return StoreFault(
            StoreFaultKind.FULL if error.errno in FULL_ERRORS else StoreFaultKind.SUSPECT,
            f"the queue's disk: {error.strerror}",
        )
    if not isinstance(error, sqlite3.Error):
        return None
    code = primary_code(error)
    if code == sqlite3.SQLITE_FULL:
        return StoreFault(StoreFaultKind.FULL, "no space left for the queue's database")
    if code in _DAMAGE:
        return StoreFault(StoreFaultKind.DAMAGED, f"the queue's database is damaged ({error}): {WAY_OUT}")
    if code in _DISK:
        name = getattr(error, "sqlite_errorname", "")
        return StoreFault(StoreFaultKind.SUSPECT, f"the queue's disk fails: {error}{f' ({name})' if name else ''}")
    return None


def translate(error: Exception) -> StoreError:
    """Convert an exception from a change or a query to a StoreError."""
    if isinstance(error, StoreError):
        return error
    fault = find_fault(error)
    if fault is None:
        kind = "the queue's database" if isinstance(error, sqlite3.Error) else "the queue could not be changed"
        return StoreError(f"{kind}: {describe_error(error)}")
    return StoreDoubt(fault.reason) if fault.kind is StoreFaultKind.SUSPECT else fault.error


def primary_code(error: sqlite3.Error) -> int:
    """Return SQLite's primary result code, or 0 if the error has none."""
    return int(getattr(error, "sqlite_errorcode", 0)) & 0xFF
