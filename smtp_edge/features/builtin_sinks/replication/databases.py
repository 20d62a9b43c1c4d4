"""The database interface that the `applier` and `replicate` sinks use. PostgreSQL and SQLite implement it.

    smtpmesh_applied    a row for each applied message, by its key: how often it was repeated, how many of its changes
                        took effect, how many were older than the table
    smtpmesh_versions   the version of each key, also of deleted ones (tombstones, which are kept)
    smtpmesh_outbox     changes that triggers have recorded, until some time after they are sent

`apply` makes all changes of a message in one transaction, together with the message's row in `smtpmesh_applied`. A
crash therefore never leaves a message half applied. The three tables above are created if they are missing, and no
other table is created or altered.
"""

import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, Protocol

from smtp_edge.features.builtin_sinks.replication.table_changes import ReplicatedTable, RowChange


class Unavailable(Exception):
    """The database is down, slow, locked, or misconfigured; the message is not at fault."""


class NotYet(Exception):
    """A foreign key refers to a row that has not arrived yet. Other messages can still be applied."""


class Conflict(NotYet):
    """The message violates a unique constraint. A change that has not arrived yet may resolve the conflict."""


@dataclass(frozen=True, slots=True)
class Applied:
    """What happened when the row changes in one message were applied to the database."""

    repeated: bool = False
    """True if the message had been applied before, so that nothing was changed."""
    changes: int = 0
    """The number of changes that took effect."""
    stale: int = 0
    """The number of changes that were skipped because the table, or another change in the message, was newer."""


@dataclass(frozen=True, slots=True)
class OutboxRow:
    """A change of a table row that a trigger has recorded and that waits to be mailed.

    The id serves as the row's version, because later changes have higher ids.
    """

    id: int
    table: str
    key: Any
    op: str
    row: Mapping[str, Any] | None


class Database(Protocol):
    """A database whose tables are replicated. Every method raises Unavailable on a failure or timeout."""

    async def apply(self, key: str, steps: Sequence[Sequence[RowChange]], count: int) -> Applied:
        """Apply a message with `count` changes, unless a message with this `key` has been applied before.

        `steps` has the changes that may take effect, in groups in which no two concern the same row. Raises Poisoned,
        NotYet or Conflict; nothing is applied then.
        """
        ...

    async def forget(self, days: float) -> None:
        """Delete the rows of `smtpmesh_applied`, and the sent rows of `smtpmesh_outbox`, that are older than `days`."""
        ...

    async def install(self, tables: Sequence[ReplicatedTable]) -> None:
        """Create the triggers that record the changes of these tables."""
        ...

    async def read_outbox(self, limit: int) -> list[OutboxRow]:
        """Return up to `limit` of the oldest unsent changes of the replicated tables."""
        ...

    async def mark_sent(self, ids: Sequence[int], queue_id: str) -> None:
        """Record that the outbox rows `ids` were sent in the message `queue_id`."""
        ...

    async def close(self) -> None:
        """Close all connections."""
        ...


async def apply_message(database: Database, key: str, changes: Sequence[RowChange]) -> Applied:
    """Apply the changes of a message. Raises what `Database.apply` raises.

    Normally only the newest change of each row is applied. If that violates a unique or a foreign key, all changes are
    applied in their original order, because rows that swap values or refer to each other need the steps in between.
    """
    newest = select_newest(changes)
    try:
        return await database.apply(key, [newest], len(changes))
    except NotYet:
        if len(newest) == len(changes):
            raise
        return await database.apply(key, list(_split_at_repeats(changes)), len(changes))


def _split_at_repeats(changes: Sequence[RowChange]) -> Iterator[list[RowChange]]:
    """Yield all changes in order, in the longest groups in which no two concern the same row."""
    group: dict[tuple[str, int | str], RowChange] = {}
    for change in changes:
        row = change.table, change.key
        if row in group:
            yield list(group.values())
            group = {}
        group[row] = change
    yield list(group.values())


def name_tables(changes: Sequence[RowChange]) -> str:
    """Return the words with which the error of some changes begins, such as `table parts: `."""
    names = sorted({change.table for change in changes})
    return f"table {' or '.join(names)}: " if names else ""


def select_newest(changes: Sequence[RowChange]) -> list[RowChange]:
    """Return only the newest change of each row, keeping their order."""
    newest: dict[tuple[str, int | str], RowChange] = {}
    for change in changes:
        row = change.table, change.key
        if row not in newest or newest[row].version < change.version:
            newest.pop(row, None)  # so that the row moves to the position of its newest change
            newest[row] = change
    return list(newest.values())


def quote(name: str) -> str:
    """Quote a name of the form `identifier` or `schema.identifier` for SQL.

    The name must already have been validated by `parse_tables`.
    """
    return ".".join(f'"{part}"' for part in name.split("."))


def build_upsert(table: ReplicatedTable, columns: Sequence[str], values: str, fixed: Collection[str] = ()) -> str:
    """Build the SQL statement that inserts a row, or updates those of its `columns` that are not `fixed`.

    `values` is the clause that gives the values of the columns.
    """
    listed = ", ".join(map(quote, columns))
    others = [f"{quote(column)} = excluded.{quote(column)}" for column in columns if column not in (table.key, *fixed)]
    action = f"UPDATE SET {', '.join(others)}" if others else "NOTHING"
    return f"INSERT INTO {quote(table.name)} ({listed}) {values} ON CONFLICT ({quote(table.key)}) DO {action}"


def key_text(change: RowChange) -> str:
    """Return a change's key as it is stored in `smtpmesh_versions`: as JSON, so that 7 and "7" differ."""
    return json.dumps(change.key)


def parse_outbox_row(number: int, table: str, key: str, op: str, row: str | None) -> OutboxRow:
    """Build an OutboxRow from the columns of `smtpmesh_outbox`, decoding the JSON that the trigger wrote."""
    parsed = None if row is None else json.loads(row, parse_float=Decimal)
    return OutboxRow(number, table, json.loads(key), op, parsed)
