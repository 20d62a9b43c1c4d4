"""Opens SQLite files for tests. A connection's own `with` commits, but leaves the connection open."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any


@contextmanager
def connect_sqlite(database: Path | str, **options: Any) -> Iterator[sqlite3.Connection]:
    """Yield a connection. At the end, commit or roll back, and close it."""
    with closing(sqlite3.connect(database, **options)) as connection, connection:
        yield connection


def close_journal(journal) -> None:
    """Close the file of a journal of shared facts whose node was never started, after the writes under way."""
    if journal._connection is not None:
        journal._thread.submit(journal.close_file).result()
