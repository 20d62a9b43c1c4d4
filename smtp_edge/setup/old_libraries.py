"""Finds libraries that are too old, and that installing smtpmesh does not replace.

SQLite comes with the system. psycopg belongs to an extra, which pip leaves alone unless an upgrade names it.
"""

import re
import sqlite3
from collections.abc import Iterator
from contextlib import closing

from smtp_edge.config.settings import Settings

SQLITE_MIN = (3, 34)
PSYCOPG_MIN = (3, 2, 13)


def find_sqlite_fault() -> str:
    """Return why no node can run with this Python's SQLite, or an empty string."""
    version = sqlite3.sqlite_version_info
    if version < SQLITE_MIN:
        return f"this Python has SQLite {_spell(version)}, and smtpmesh needs {_spell(SQLITE_MIN)} or newer"
    with closing(sqlite3.Connection(":memory:")) as connection:
        try:
            connection.execute("SELECT json_array()")
        except sqlite3.OperationalError:  # the functions were optional before 3.38
            return "this Python's SQLite was built without JSON, which smtpmesh needs"
    return ""


def warn_of_old_libraries(settings: Settings) -> Iterator[str]:
    """Yield a warning if the queue is in PostgreSQL and psycopg is too old."""
    if not settings.queue.store:
        return
    try:
        import psycopg  # noqa: PLC0415
    except ImportError:  # the check of `queue.store` reports that
        return
    if tuple(map(int, re.findall(r"\d+", psycopg.__version__))) < PSYCOPG_MIN:
        yield (
            f"with psycopg {psycopg.__version__}, the node may wait for ever for a database that hangs;"
            f" install {_spell(PSYCOPG_MIN)} or later"
        )


def _spell(version: tuple[int, ...]) -> str:
    return ".".join(map(str, version))
