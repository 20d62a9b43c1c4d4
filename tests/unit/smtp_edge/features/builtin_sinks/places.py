"""Databases for tests of the applier and of `replicate`: a file of SQLite, or one of a private PostgreSQL."""

import itertools
import os
import sqlite3
from dataclasses import dataclass
from pathlib import Path

import psycopg

from smtp_edge.features.builtin_sinks.replication.applier import Applier
from tests.sqlite_files import connect_sqlite
from tests.support.servers.postgresql import PostgreSQL

MADE = """
CREATE TABLE kinds (name TEXT PRIMARY KEY);
CREATE TABLE parts (id INTEGER PRIMARY KEY, name TEXT NOT NULL, price DOUBLE PRECISION CHECK (price >= 0), good BOOLEAN,
    kind TEXT REFERENCES kinds (name) DEFERRABLE INITIALLY IMMEDIATE, more {json});
CREATE TABLE badges (id INTEGER PRIMARY KEY, code TEXT UNIQUE);
"""
COLUMNS = {"id": "integer", "name": "text", "price": "number", "good": "boolean", "kind": "text", "more": "json"}
TABLES: dict[str, object] = {
    "parts": {"key": "id", "columns": COLUMNS},
    "kinds": {"key": "name", "columns": {"name": "text"}},
    "badges": {"key": "id", "columns": {"id": "integer", "code": "text"}},
}
SECRET_FILE = str(Path(__file__).with_name("replication") / "secret.txt")
_numbers = itertools.count()


@dataclass
class Place:
    """A database for one test."""

    address: str
    password_file: str
    server: PostgreSQL | None = None

    def query(self, statement: str) -> list[tuple[object, ...]]:
        if self.server is not None:
            return ask_postgresql(self.server, statement, self.address.rpartition("/")[2])
        with connect_sqlite(self.address.removeprefix("sqlite:"), isolation_level=None) as connection:
            return [tuple("" if item is None else str(item) for item in row) for row in connection.execute(statement)]

    def applier(self, **settings: object) -> Applier:
        given = {"database": self.address, "password_file": self.password_file, "tables": TABLES}
        given["secret_file"] = SECRET_FILE
        return Applier(**(given | settings))  # type: ignore[arg-type]


def ask_postgresql(server: PostgreSQL, statement: str, database: str) -> list[tuple[object, ...]]:
    """Return the rows of a statement as text, with "" for NULL. This is much cheaper than starting psql."""
    with psycopg.connect(server.url(database), password=server.password, autocommit=True) as connection:
        result = connection.execute(statement.encode()).pgresult
        assert result is not None
        columns = range(result.nfields)
        return [tuple((result.get_value(row, at) or b"").decode() for at in columns) for row in range(result.ntuples)]


def make_sqlite(folder: Path) -> Place:
    """With its tables."""
    path = folder / f"place{next(_numbers)}.db"
    connection = sqlite3.connect(path)
    connection.executescript(MADE.format(json="TEXT"))
    connection.close()
    return Place(f"sqlite:{path}", "")


def make_postgresql(server: PostgreSQL) -> Place:
    """A database of its own, with its tables."""
    name = f"t{os.getpid()}_{next(_numbers)}"
    ask_postgresql(server, f"CREATE DATABASE {name}", "postgres")
    ask_postgresql(server, MADE.format(json="JSONB"), name)
    return Place(server.url(name), str(server.password_file), server)
