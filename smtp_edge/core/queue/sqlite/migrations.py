"""Creates the tables of sql/schema/rows.py, or completes those of an earlier release, in one transaction.

A release refuses a database with a higher schema version than its own. So a change that the last release can ignore is
made without a new version (`ADDITIONS`, `AGE_INDEX`, `FINDING_TABLES`), which keeps a rollback possible.
"""

from sqlite3 import Connection

from smtp_edge.base.storage.errors import StoreError
from smtp_edge.core.queue.sql.finding.tables import FINDING_TABLES
from smtp_edge.core.queue.sql.schema.rows import ADDITIONS, AGE_INDEX, SCHEMA, SCHEMA_VERSION
from smtp_edge.core.queue.sql.schema.wait_rows import upgrade_queue


def migrate(connection: Connection, place: str) -> int:
    """Upgrade the database in the open transaction. Return its former schema version, or 0 if it was empty.

    Raises StoreError without changing anything if a newer release wrote the database.
    """
    version: int = connection.execute("PRAGMA user_version").fetchone()[0]
    if version > SCHEMA_VERSION:
        known = f"schema {version}, this one knows {SCHEMA_VERSION}"
        way_out = "run that release, or set another node.data_dir"
        raise StoreError(f"{place} was written by a newer release ({known}): {way_out}")
    if not version:
        _run(connection, SCHEMA)
    for column, statements in ADDITIONS.items():
        if not connection.execute("SELECT 1 FROM pragma_table_info('delivery') WHERE name = ?", (column,)).fetchone():
            _run(connection, statements)
    upgrade_queue(connection)
    _run(connection, AGE_INDEX)
    _run(connection, FINDING_TABLES)
    if version != SCHEMA_VERSION:
        connection.execute(f"PRAGMA user_version = {SCHEMA_VERSION}")
    return version


def _run(connection: Connection, statements: str) -> None:
    """Execute statements one by one: `executescript` would commit the open transaction."""
    for statement in statements.split(";"):
        connection.execute(statement)
