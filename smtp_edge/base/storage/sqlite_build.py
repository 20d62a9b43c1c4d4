"""Tells what the SQLite of this Python can do."""

import sqlite3
from contextlib import closing
from functools import cache


@cache
def has_json() -> bool:
    """Return True if SQLite has its JSON functions, which were optional before 3.38."""
    with closing(sqlite3.Connection(":memory:")) as connection:
        try:
            connection.execute("SELECT json_array()")
        except sqlite3.OperationalError:
            return False
    return True
