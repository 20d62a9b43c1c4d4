"""The tables that searches and reports add to the queue's database, and what the SQL for all of them shares.

    search_index   the words of each block of consecutive messages (index.py)
    refusal        negative replies to clients (refusals.py)
    tally          counts and the page of the outage log for each quarter of an hour (tallies.py)
    presence       when each member of the cluster was running (presence.py)

No delivery depends on these tables. They begin empty, so creating them takes no time.
"""

import json
import re
import sqlite3
from collections.abc import Sequence
from typing import Any

from smtp_edge.core.queue.sql.schema.connection import Connection
from smtp_edge.core.queue.sql.schema.rows import Row, clean_text

FINDING_TABLES = """
CREATE TABLE IF NOT EXISTS search_index (
    first_id TEXT PRIMARY KEY, end_id TEXT NOT NULL, entries INTEGER NOT NULL, undelivered INTEGER NOT NULL,
    endings TEXT NOT NULL, clients TEXT NOT NULL, senders TEXT NOT NULL, recipients TEXT NOT NULL,
    subjects TEXT NOT NULL, message_ids TEXT NOT NULL, replies TEXT NOT NULL, queue_ids TEXT NOT NULL
);
CREATE TABLE IF NOT EXISTS refusal (queue_id TEXT PRIMARY KEY, words TEXT NOT NULL, document TEXT NOT NULL);
CREATE TABLE IF NOT EXISTS tally (
    start_s INTEGER NOT NULL, part TEXT NOT NULL, document TEXT NOT NULL, PRIMARY KEY (start_s, part)
);
CREATE TABLE IF NOT EXISTS presence (
    node_id TEXT NOT NULL, name TEXT NOT NULL, since_s INTEGER NOT NULL, until_s INTEGER NOT NULL
)
"""
IN_SPAN = "queue_id >= ? AND queue_id < ?"


def fetch(connection: Connection, columns: str, source: str, values: Sequence[Any] = ()) -> list[Row]:
    """Return the rows of `SELECT columns FROM source`, sorted by the first column, which must not be NULL.

    SQLite returns them as one JSON array. Otherwise the thread would wait for the GIL again after each row, which on a
    busy node takes far longer than the query.
    """
    query = f"SELECT {columns} FROM {source}"
    if isinstance(connection, sqlite3.Connection):
        names = [f"c{number}" for number in range(columns.count(",") + 1)]
        cells = ", ".join(f"iif(typeof({name}) = 'blob', '', {name})" for name in names)  # JSON has no blobs
        together = f"WITH r ({', '.join(names)}) AS ({query}) SELECT json_group_array(json_array({cells})) FROM r"
        text = connection.execute(f"SELECT CAST(({together}) AS BLOB)", values).fetchone()[0]
        rows: list[Row] = json.loads(text.decode(errors="replace"))
    else:
        rows = connection.execute(query, values).fetchall()
    return sorted(rows, key=lambda row: row[0])


def fetch_texts(connection: Connection, columns: str, source: str, values: Sequence[Any]) -> list[Row]:
    """Return rows as `fetch` does, but faster. All columns must be text, and only the last may have blanks."""
    if not isinstance(connection, sqlite3.Connection):
        return fetch(connection, columns, source, values)
    names = columns.split(", ")
    line = " || ' ' || ".join(names)
    query = f"SELECT CAST(group_concat(line, char(30)) AS BLOB) FROM (SELECT {line} AS line FROM {source})"
    lines = (connection.execute(query, values).fetchone()[0] or b"").decode(errors="replace").split("\x1e")
    rows = [line.split(" ", len(names) - 1) for line in sorted(lines)]
    return [row for row in rows if row[0] and len(row) == len(names)]


def fetch_columns(
    connection: Connection, columns: Sequence[str], source: str, values: Sequence[Any]
) -> list[list[str]]:
    """Return the result of `SELECT columns FROM source` as one list of texts for each column, none of them NULL.

    This is the fastest way to read many rows. They come in no particular order, but in the same one in every list.
    """
    is_sqlite = isinstance(connection, sqlite3.Connection)
    join = "CAST(group_concat({}, char(30)) AS BLOB)" if is_sqlite else "string_agg(CAST({} AS TEXT), chr(30))"
    query = f"SELECT count(*), {', '.join(map(join.format, columns))} FROM {source}"
    count, *texts = connection.execute(query, values).fetchone()
    if not count:
        return [[] for _ in columns]
    cells_by_column = [(text.decode(errors="replace") if is_sqlite else text).split("\x1e") for text in texts]
    if any(len(cells) != count for cells in cells_by_column):  # a damaged value contains the separator
        rows = fetch(connection, ", ".join(columns), source, values)
        return [list(map(str, cells)) for cells in zip(*rows, strict=True)]
    return cells_by_column


def build_containment(connection: Connection, column: str, needle: str) -> tuple[str, str]:
    """Build the fastest SQL condition, with its value, that a text column contains `needle` exactly."""
    if isinstance(connection, sqlite3.Connection):
        return f"{column} GLOB ?", "*" + re.sub(r"([*?\[])", r"[\1]", needle) + "*"
    return f"strpos({column}, ?) > 0", needle


def join_words(values: Sequence[str]) -> str:
    """Join the distinct values of a field for storage, with a line feed before and after each (see `Pattern`)."""
    return clean_text("\n" + "\n".join(dict.fromkeys(values)) + "\n")
