"""Reads and applies replicated table changes in SQLite, with one connection in its own thread.

It uses the WAL journal with synchronous FULL, so a commit is on stable storage. SQLite checks types only in STRICT
tables, so `table_changes` checks each value against its column's kind. The triggers cannot record infinite numbers or
blobs, because JSON has neither.
"""

import asyncio
import json
import sqlite3
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from decimal import Decimal
from pathlib import Path
from typing import Any

from smtp_edge.base.runtime.mapped_files import prepare_wal_index
from smtp_edge.features.builtin_sinks.replication.databases import (
    Applied,
    Conflict,
    NotYet,
    OutboxRow,
    Unavailable,
    build_upsert,
    key_text,
    name_tables,
    parse_outbox_row,
    quote,
)
from smtp_edge.features.builtin_sinks.replication.table_changes import Poisoned, ReplicatedTable, RowChange

TABLES = """
CREATE TABLE IF NOT EXISTS smtpmesh_applied (
    key TEXT PRIMARY KEY, applied_at TEXT NOT NULL DEFAULT CURRENT_TIMESTAMP,
    changes INTEGER NOT NULL DEFAULT 0, stale INTEGER NOT NULL DEFAULT 0, repeats INTEGER NOT NULL DEFAULT 0);
CREATE TABLE IF NOT EXISTS smtpmesh_versions (
    table_name TEXT, key TEXT, version INTEGER NOT NULL, deleted INTEGER NOT NULL, PRIMARY KEY (table_name, key));
CREATE TABLE IF NOT EXISTS smtpmesh_outbox (
    id INTEGER PRIMARY KEY AUTOINCREMENT, table_name TEXT NOT NULL, key TEXT NOT NULL, op TEXT NOT NULL, row_json TEXT,
    made_at TEXT NOT NULL DEFAULT CURRENT_TIMESTAMP, sent_at TEXT, queue_id TEXT NOT NULL DEFAULT '');
CREATE TABLE IF NOT EXISTS smtpmesh_replaced (key);
CREATE INDEX IF NOT EXISTS smtpmesh_outbox_unsent ON smtpmesh_outbox (id) WHERE sent_at IS NULL;
CREATE INDEX IF NOT EXISTS smtpmesh_applied_at ON smtpmesh_applied (applied_at);
"""
CLAIM = """
INSERT INTO smtpmesh_applied (key) VALUES (?)
ON CONFLICT (key) DO UPDATE SET repeats = repeats + 1
"""
REPEATS = "SELECT repeats FROM smtpmesh_applied WHERE key = ?"
VERSION = """
INSERT INTO smtpmesh_versions (table_name, key, version, deleted) VALUES (?, ?, ?, ?)
ON CONFLICT (table_name, key) DO UPDATE SET version = excluded.version, deleted = excluded.deleted
WHERE version < excluded.version
"""
COUNT = "UPDATE smtpmesh_applied SET changes = ?, stale = ? WHERE key = ?"
GENERATED = "SELECT name FROM pragma_table_xinfo(?) WHERE hidden"
OUTBOX = """
SELECT id, table_name, key, op, row_json FROM smtpmesh_outbox
WHERE sent_at IS NULL AND table_name IN ({marks}) ORDER BY id LIMIT ?
"""
NOTE = """
INSERT INTO smtpmesh_outbox (table_name, key, op, row_json)
SELECT '{name}', json_quote({side}.{key}), '{op}', {row}{condition};
"""
TRIGGER = "CREATE TRIGGER {trigger} {event} ON {table} FOR EACH ROW BEGIN {notes} END"
REMEMBER = """
DELETE FROM smtpmesh_replaced;
INSERT INTO smtpmesh_replaced (key) SELECT {key} FROM {table} WHERE {key} IS NOT {side}.{key} AND ({same});
"""
"""The SQL by which a trigger notes the existing rows that share a unique value with the row being written.

INSERT OR REPLACE deletes such rows without firing a delete trigger, so their deletion would otherwise be missed.
"""
REPLACED = """
INSERT INTO smtpmesh_outbox (table_name, key, op)
SELECT '{name}', json_quote(key), 'delete' FROM smtpmesh_replaced WHERE key NOT IN (SELECT {key} FROM {table});
"""
REAL = "CASE WHEN typeof(NEW.{0}) <> 'real' THEN NEW.{0} ELSE json(printf('%!.17g', NEW.{0})) END"
"""An SQL expression by which a trigger writes column `{0}` to JSON without losing precision.

A double needs 17 digits, and SQLite's own JSON functions keep only 15.
"""
_CONSTRAINTS: Mapping[int, type[Exception]] = {
    sqlite3.SQLITE_CONSTRAINT_FOREIGNKEY: NotYet,
    sqlite3.SQLITE_CONSTRAINT_UNIQUE: Conflict,
}


class SQLite:
    """A `Database` in an SQLite file. Raises ValueError if a table name includes a schema."""

    def __init__(self, path: Path, tables: Mapping[str, ReplicatedTable], timeout_s: float) -> None:
        if dotted := [name for name in tables if "." in name]:
            raise ValueError(f"tables.{dotted[0]}: SQLite has no schemas")
        self._path = path
        self._tables = tables
        self._timeout_s = timeout_s
        self._thread = ThreadPoolExecutor(1, "smtpmesh-sqlite")
        self._connection: sqlite3.Connection | None = None

    async def apply(self, key: str, steps: Sequence[Sequence[RowChange]], count: int) -> Applied:
        def work(connection: sqlite3.Connection) -> Applied:
            connection.execute(CLAIM, (key,))
            if connection.execute(REPEATS, (key,)).fetchone()[0]:
                return Applied(repeated=True)
            connection.execute("PRAGMA defer_foreign_keys = ON")  # until the commit
            changes = [change for step in steps for change in step]
            done = 0
            for change in changes:
                with _translated([change]):
                    done += self._take_effect(connection, change)
            connection.execute(COUNT, (done, count - done, key))
            with _translated(changes):
                connection.commit()
            return Applied(changes=done, stale=count - done)

        return await self._do(work)

    def _take_effect(self, connection: sqlite3.Connection, change: RowChange) -> bool:
        """Apply one change. Return False, and change nothing, if the stored version is at least as new."""
        noted = (change.table, key_text(change), change.version, change.op == "delete")
        if not connection.execute(VERSION, noted).rowcount:
            return False
        table = self._tables[change.table]
        if change.op == "delete":
            connection.execute(f"DELETE FROM {quote(table.name)} WHERE {quote(table.key)} = ?", (change.key,))
        else:
            generated = {name for (name,) in connection.execute(GENERATED, (table.name,))}
            columns = sorted(change.row.keys() - generated)
            statement = build_upsert(table, columns, f"VALUES ({', '.join('?' * len(columns))})")
            connection.execute(statement, [_value(table, column, change.row[column]) for column in columns])
        return True

    async def forget(self, days: float) -> None:

        def work(connection: sqlite3.Connection) -> None:
            for table, column in (("smtpmesh_applied", "applied_at"), ("smtpmesh_outbox", "sent_at")):
                connection.execute(f"DELETE FROM {table} WHERE {column} < datetime('now', ?)", (f"-{days} days",))

        await self._do(work)

    async def install(self, tables: Sequence[ReplicatedTable]) -> None:

        def work(connection: sqlite3.Connection) -> None:
            for table in tables:
                for name, statement in _triggers(table, _find_unique(connection, table)).items():
                    connection.execute(f"DROP TRIGGER IF EXISTS {name}")
                    connection.execute(statement)

        await self._do(work)

    async def read_outbox(self, limit: int) -> list[OutboxRow]:
        statement = OUTBOX.format(marks=", ".join("?" * len(self._tables)))
        rows = await self._do(lambda connection: connection.execute(statement, (*self._tables, limit)).fetchall())
        return [self._outbox_row(*row) for row in rows]

    def _outbox_row(self, number: int, name: str, key: str, op: str, row: str | None) -> OutboxRow:
        """Build an `OutboxRow` from stored columns, restoring booleans and JSON from SQLite's numbers and text."""
        parsed = parse_outbox_row(number, name, key, op, row)
        if parsed.row is None:
            return parsed
        kinds = self._tables[name].columns
        restored = {column: _restore(kinds.get(column, ""), value) for column, value in parsed.row.items()}
        return OutboxRow(number, name, parsed.key, op, restored)

    async def mark_sent(self, ids: Sequence[int], queue_id: str) -> None:
        statement = "UPDATE smtpmesh_outbox SET sent_at = CURRENT_TIMESTAMP, queue_id = ? WHERE id = ?"
        rows = [(queue_id, number) for number in ids]
        await self._do(lambda connection: connection.executemany(statement, rows))

    async def close(self) -> None:

        def work() -> None:
            if self._connection is not None:
                self._connection.close()
                self._connection = None

        await asyncio.get_running_loop().run_in_executor(self._thread, work)
        self._thread.shutdown(wait=False)

    # -- the thread ----------------------------------------------------------------------------------------------------

    async def _do[Answer](self, work: Callable[[sqlite3.Connection], Answer]) -> Answer:
        """Run `work` in one transaction in the database's thread. It finishes even if the caller is cancelled.

        Raises Unavailable, Poisoned or NotYet.
        """

        def run() -> Answer:
            with _translated():
                if self._connection is None:
                    self._connection = self._open()
                with self._connection:  # commits, or rolls back after an exception
                    self._connection.execute("BEGIN IMMEDIATE")
                    return work(self._connection)

        return await asyncio.get_running_loop().run_in_executor(self._thread, run)

    def _open(self) -> sqlite3.Connection:
        prepare_wal_index(self._path)
        connection = sqlite3.connect(
            f"{self._path.as_uri()}?mode=rw",
            timeout=self._timeout_s,
            isolation_level=None,
            check_same_thread=False,
            uri=True,
        )
        try:
            connection.execute("PRAGMA journal_mode = WAL")
            connection.execute("PRAGMA synchronous = FULL")
            connection.execute("PRAGMA foreign_keys = ON")
            connection.executescript(TABLES)
        except BaseException:
            connection.close()
            raise
        return connection


@contextmanager
def _translated(changes: Sequence[RowChange] = ()) -> Iterator[None]:
    """Translate SQLite errors in the block into the exceptions of `Database`, which name the tables of `changes`."""
    try:
        yield
    except sqlite3.IntegrityError as error:
        raise _CONSTRAINTS.get(error.sqlite_errorcode, Poisoned)(f"{name_tables(changes)}SQLite: {error}") from error
    except sqlite3.Error as error:
        raise Unavailable(f"{name_tables(changes)}SQLite: {error}") from error


def _value(table: ReplicatedTable, column: str, value: object) -> object:
    """Convert a column's value to an SQLite type: JSON becomes text, and decimals become doubles."""
    if value is not None and table.columns[column] == "json":
        return json.dumps(value, default=float)
    return float(value) if isinstance(value, Decimal) else value


def _restore(kind: str, value: Any) -> Any:
    """Convert a value that SQLite stores as a number or as text back to the boolean or JSON that its column holds."""
    if kind == "boolean" and value in (0, 1):
        return bool(value)
    if kind == "json" and isinstance(value, str):
        try:
            return json.loads(value)
        except ValueError:
            return value
    return value


def _find_unique(connection: sqlite3.Connection, table: ReplicatedTable) -> list[list[str]]:
    """Return the columns of each unique index of a table, except the index on its key."""
    indexes = []
    for _, index, unique, *_ in connection.execute(f"PRAGMA index_list({quote(table.name)})").fetchall():
        columns = [name for _, _, name in connection.execute(f'PRAGMA index_info("{index}")')]
        if unique and columns != [table.key] and None not in columns:  # None: an expression
            indexes.append(columns)
    return indexes


def _triggers(table: ReplicatedTable, unique: Sequence[Sequence[str]]) -> dict[str, str]:
    """Return the CREATE TRIGGER statements that record a table's changes, by trigger name."""
    key = quote(table.key)
    name = table.name
    columns = ", ".join(f"'{column}', {REAL.format(quote(column))}" for column in table.columns)
    written = NOTE.format(name=name, side="NEW", key=key, op="upsert", row=f"json_object({columns})", condition="")
    removed = NOTE.format(name=name, side="OLD", key=key, op="delete", row="NULL", condition="{}")
    moved = removed.format(f" WHERE OLD.{key} IS NOT NEW.{key}")
    notes = {"AFTER INSERT": written, "AFTER UPDATE": moved + written, "AFTER DELETE": removed.format("")}
    if unique:
        same = " OR ".join(" AND ".join(f"{quote(one)} = NEW.{quote(one)}" for one in columns) for columns in unique)
        replaced = REPLACED.format(name=name, key=key, table=quote(name))
        for event, side in (("INSERT", "NEW"), ("UPDATE", "OLD")):
            notes[f"BEFORE {event}"] = REMEMBER.format(key=key, table=quote(name), side=side, same=same)
            notes[f"AFTER {event}"] = replaced + notes[f"AFTER {event}"]
    statements = {}
    for event, body in notes.items():
        moment = event.removeprefix("AFTER ").lower().replace(" ", "_")
        trigger = f'"smtpmesh_{moment}_{name}"'
        statements[trigger] = TRIGGER.format(trigger=trigger, event=event, table=quote(name), notes=body)
    return statements
