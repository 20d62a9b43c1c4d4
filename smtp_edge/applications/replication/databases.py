"""What the applier and `replicate` need of a database; PostgreSQL and SQLite implement it.

    smtpmesh_applied    a row for each applied message, by its key: how often it was repeated, how many of its changes
                        took effect, how many were older than the table
    smtpmesh_versions   the version of each key, also of deleted ones (tombstones, which are kept)
    smtpmesh_outbox     changes that triggers have recorded, until some time after they are sent

`apply` does all of a message in one transaction with its row in `smtpmesh_applied`: after a crash at any moment it has
been applied or not. Missing tables are created; no other table is created or altered.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, Protocol

from smtp_edge.applications.replication.table_changes import ReplicatedTable, RowChange


class Unavailable(Exception):
    """The database is down, slow, locked, or misconfigured; the message is not at fault."""


class NotYet(Exception):
    """The message needs a change that has not arrived (a foreign key); others can be applied."""


class Conflict(NotYet):
    """Another row has a unique value of the message. A change that has not arrived may free it."""


@dataclass(frozen=True, slots=True)
class Applied:
    """The result of applying a message."""

    repeated: bool = False
    """It was applied before; nothing was changed."""
    changes: int = 0
    """Changes that took effect."""
    stale: int = 0
    """Changes that were older than the table or than another change in the message."""


@dataclass(frozen=True, slots=True)
class OutboxRow:
    """A change to be sent. Its id is its version: of one key the later change has the higher one."""

    id: int
    table: str
    key: Any
    op: str
    row: Mapping[str, Any] | None


class Database(Protocol):
    """One of them. All methods: Unavailable, within the time limit that it was opened with."""

    async def apply(self, key: str, changes: Sequence[RowChange]) -> Applied:
        """Apply the changes of a message, once for its key. Poisoned, NotYet, Conflict: nothing was applied.

        Only the newest change of each row is applied. If a unique value is in the way, all are applied one after
        another, as they were made: two rows that swap their values pass through a third one.
        """
        ...

    async def forget(self, days: int) -> None:
        """Remove rows of `smtpmesh_applied` and sent rows of `smtpmesh_outbox` that are older."""
        ...

    async def install(self, tables: Sequence[ReplicatedTable]) -> None:
        """Create the triggers that record the changes of these tables."""
        ...

    async def read_outbox(self, limit: int) -> list[OutboxRow]:
        """The oldest changes of its tables that are not sent."""
        ...

    async def mark_sent(self, ids: Sequence[int], queue_id: str) -> None:
        """Mark changes as sent with this message."""
        ...

    async def close(self) -> None:
        """Close all connections."""
        ...


def select_newest(changes: Sequence[RowChange]) -> list[RowChange]:
    """The newest change of each row, in their order."""
    newest: dict[tuple[str, int | str], RowChange] = {}
    for change in changes:
        row = change.table, change.key
        if row not in newest or newest[row].version < change.version:
            newest.pop(row, None)  # it takes the place of the newest change
            newest[row] = change
    return list(newest.values())


def quote(name: str) -> str:
    """An identifier, or schema.identifier, for a statement. It was checked (`parse_tables`)."""
    return ".".join(f'"{part}"' for part in name.split("."))


def key_text(change: RowChange) -> str:
    """A key as text, as the versions have it: 7 and "7" are two."""
    return json.dumps(change.key)


def parse_outbox_row(number: int, table: str, key: str, op: str, row: str | None) -> OutboxRow:
    """A row from the JSON that the trigger wrote."""
    parsed = None if row is None else json.loads(row, parse_float=Decimal)
    return OutboxRow(number, table, json.loads(key), op, parsed)
