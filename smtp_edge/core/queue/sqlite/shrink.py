"""Gives the unused pages of the queue's database back to the file system after a backlog, on the writer's thread.

A file is created with `auto_vacuum = INCREMENTAL`, and shrinks in short steps between commits. A file of a release
before 0.3.0 lacks that setting, and gets it by being rewritten once with VACUUM. Both are ordinary transactions, so a
crash loses nothing.
"""

import math
import shutil
import sqlite3
from pathlib import Path

from smtp_edge.core.queue.sql.schema.rows import PAGE_BYTES
from smtp_edge.core.queue.sqlite.checkpoint import WriteAheadLog

INCREMENTAL = 2
"""The value of `PRAGMA auto_vacuum` for a file that can shrink in steps."""
SPARE_PAGES = 2000
"""A file shrinks only when more than this many pages (16 MiB) are unused."""
SPARE_SHARE = 0.2
"""A file shrinks only when more than this share of it is unused."""
LOOK_S = 10.0
"""The time between two checks whether the file should shrink."""
STEP_PAGES = 500
"""The pages that one step gives back."""
STEP_S = 0.05
"""The time that is left to commits between two steps."""
REWRITE_PAGES_MAX = 32_768
"""Most pages in use (256 MiB) with which a file is rewritten, because no mail is accepted meanwhile."""
RETRY_S = 3600.0
"""The pause after an error."""


class Shrinker:
    """Shrinks the database in `directory` when much of it is unused, and no more is being freed."""

    def __init__(
        self, connection: sqlite3.Connection, wal: WriteAheadLog, directory: Path, *, retry_s: float = RETRY_S
    ) -> None:
        self._retry_s = retry_s
        self._connection = connection
        self._wal = wal
        self._directory = directory
        self._due_at = -math.inf
        self._free_pages = 0
        self.wait_s: float | None = None
        """When `step` has work to do even if nothing is committed, in seconds; otherwise None."""

    def step(self, now: float) -> None:
        """Do the work that is due. Raises sqlite3.Error, OSError or StoreError, and then rests for `retry_s`."""
        if now < self._due_at:
            return
        has_begun = self.wait_s == STEP_S
        self.wait_s = None
        self._due_at = now + self._retry_s
        before = self._free_pages
        free = self._read("freelist_count")
        pages = self._read("page_count")
        if free > (0 if has_begun else max(SPARE_PAGES, SPARE_SHARE * pages)):
            # While a backlog is leaving, the pages that would be moved are about to become unused themselves.
            must_wait = free > before + STEP_PAGES or self._wal.has_readers
            self.wait_s = LOOK_S if must_wait and not has_begun else self._shrink(pages - free)
        self._due_at = now + (self.wait_s or LOOK_S)
        self._free_pages = free

    def _shrink(self, used_pages: int) -> float | None:
        """Give back some pages, and return the seconds until the next step, or None if there is none."""
        if self._read("auto_vacuum") == INCREMENTAL:
            statements = f"PRAGMA incremental_vacuum({STEP_PAGES})"
        elif used_pages <= min(REWRITE_PAGES_MAX, shutil.disk_usage(self._directory).free / PAGE_BYTES / 3):
            statements = "PRAGMA auto_vacuum = INCREMENTAL; VACUUM"  # it writes a temporary copy, and then the log
        else:
            return None
        self._connection.executescript(statements)
        self._wal.empty()  # only a checkpoint truncates the file
        return STEP_S

    def _read(self, pragma: str) -> int:
        return int(self._connection.execute(f"PRAGMA {pragma}").fetchone()[0])
