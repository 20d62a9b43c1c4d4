"""Counts the undelivered messages of a queue directory without locking or changing it, even while it is in use."""

from __future__ import annotations

import contextlib
import sqlite3
from pathlib import Path
from urllib.parse import quote

from smtp_edge.queue.folder.layout import DATABASE, find_ready
from smtp_edge.queue.folder.remote import find_remote

TIMEOUT_S = 2.0
COUNT = "SELECT (SELECT count(*) FROM entry) - (SELECT count(*) FROM entry WHERE finished_at IS NOT NULL)"
"""Both counts use indexes, so a long history is not read."""


def count_mail(directory: Path) -> int:
    """Count the undelivered messages in a queue directory, or in the PostgreSQL database that it names.

    The queue is neither locked nor changed, and may be in use.
    """
    remote = find_remote(directory)
    return count_local_mail(directory) + (remote.count() if remote is not None else 0)


def count_local_mail(directory: Path) -> int:
    """Count the undelivered messages in `queue.db`. An unreadable file counts as one, so that somebody examines it."""
    database = directory / DATABASE
    if find_ready(directory) is not None:
        return 1
    if not database.is_file():
        return 0
    try:
        with contextlib.closing(
            sqlite3.connect(f"file:{quote(str(database.absolute()))}?mode=ro", uri=True, timeout=TIMEOUT_S)
        ) as connection:
            if not connection.execute("PRAGMA user_version").fetchone()[0]:
                return 0  # nothing was ever stored
            return int(connection.execute(COUNT).fetchone()[0])
    except sqlite3.Error:
        return 1
