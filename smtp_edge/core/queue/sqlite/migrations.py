"""Upgrades the tables of an earlier release: one step for each schema version, all in one transaction.

A released step never changes. The current tables are in sql/rows.py, and a test compares an upgraded old database with
a new one. A release refuses a database with a higher version than its own. Changes that earlier releases can ignore
are therefore made without a new version (`ADDITIONS`, `FINDING_TABLES`).
"""

from __future__ import annotations

from collections.abc import Mapping
from sqlite3 import Connection

from smtp_edge.base.storage.errors import StoreError
from smtp_edge.core.queue.sql.finding.tables import FINDING_TABLES
from smtp_edge.core.queue.sql.rows import ADDITIONS, SCHEMA, SCHEMA_VERSION
from smtp_edge.core.queue.sql.wait_rows import upgrade_queue

STEPS: Mapping[int, str] = {
    1: """
DROP INDEX delivery_queued;
CREATE INDEX delivery_class_queued ON delivery (class_id, received_at) WHERE state = 'queued';
CREATE INDEX entry_spool ON entry (spool) WHERE spool IS NOT NULL;
""",
}
"""For each schema version, the statements that upgrade it to the next version."""


def migrate(connection: Connection, place: str) -> int:
    """Upgrade the database in the open transaction. Return its former schema version, or 0 if it was empty.

    Raises StoreError without changing anything if a newer release wrote the database.
    """
    found: int = connection.execute("PRAGMA user_version").fetchone()[0]
    if found > SCHEMA_VERSION:
        known = f"schema {found}, this one knows {SCHEMA_VERSION}"
        way_out = "run that release, or set another node.data_dir"
        raise StoreError(f"{place} was written by a newer release ({known}): {way_out}")
    for schema in range(found, SCHEMA_VERSION) if found else ():
        _run(connection, STEPS[schema])
    if not found:
        _run(connection, SCHEMA)
    for column, statements in ADDITIONS.items():
        if not connection.execute("SELECT 1 FROM pragma_table_info('delivery') WHERE name = ?", (column,)).fetchone():
            _run(connection, statements)
    upgrade_queue(connection)
    _run(connection, FINDING_TABLES)
    if found != SCHEMA_VERSION:
        connection.execute(f"PRAGMA user_version = {SCHEMA_VERSION}")
    return found


def _run(connection: Connection, statements: str) -> None:
    """Execute statements one by one: `executescript` would commit the open transaction."""
    for statement in statements.split(";"):
        connection.execute(statement)
