"""Keeps facts, such as the suppression list and the operator's orders, in tables that all nodes of a database share.

It uses the store's connection for queries, so that it needs no further one and cannot hold up a commit of mail. Its own
commits do not wait for a standby. If a failover loses one, it loses the node's progress too, and the node repeats it.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import msgspec

from smtp_edge.core.queue.fact_table import FactRow
from smtp_edge.core.queue.sql.schema.connection import Connection
from smtp_edge.features.postgres.tables import build_fact_tables

PRUNED_MAX = 10_000
"""The most facts that one statement deletes."""
_IN_TURN = """
SET LOCAL synchronous_commit = local; SET LOCAL lock_timeout = '5s';
SELECT pg_advisory_xact_lock(hashtext('_smtpmesh.fact'));
"""
"""Begins a change. Positions must be committed in order. A change is one request, so a frozen node holds no lock."""
_PRUNE = "DELETE FROM {table} WHERE position IN (SELECT position FROM {table} WHERE kept_s <= ? LIMIT ?)"
_WRITE = """
INSERT INTO {table}
SELECT number + (SELECT greatest(max(position), CAST(extract(epoch FROM now()) * 1000000 AS BIGINT)) FROM {table}),
    item->>0, item->>1, CAST(item->>2 AS FLOAT8), CAST(item->>3 AS FLOAT8), item->>4, CAST(item->>5 AS FLOAT8)
FROM jsonb_array_elements(CAST(? AS JSONB)) WITH ORDINALITY AS given (item, number)
ON CONFLICT (kind, key) DO UPDATE SET (position, version, expires_s, body, kept_s) =
    (excluded.position, excluded.version, excluded.expires_s, excluded.body, excluded.kept_s)
WHERE (excluded.version, excluded.body, excluded.expires_s) > ({table}.version, {table}.body, {table}.expires_s)
    OR {table}.kept_s <= ?;
INSERT INTO {table}_progress VALUES (?, 0) ON CONFLICT DO NOTHING;
UPDATE {table}_progress SET progress = ? WHERE name = ? AND progress = ?
"""


class PostgresFacts:
    """The `FactTable` of the node `name` in `table`. `ask` runs a function with a connection, and raises StoreError."""

    def __init__(
        self, name: str, ask: Callable[[Callable[[Connection], Any]], Awaitable[Any]], table: str = "fact"
    ) -> None:
        self._table = table
        self._name = name
        self._ask = ask

    async def prepare(self, now_s: float) -> None:
        statements = _IN_TURN + build_fact_tables([self._table]) + _PRUNE.format(table=self._table)
        await self._ask(lambda connection: connection.execute(statements, (now_s, PRUNED_MAX)))

    async def read(self, after: int, count_max: int) -> tuple[list[FactRow], int]:
        columns = ", ".join(FactRow._fields)
        query = f"SELECT position, {columns} FROM {self._table} WHERE position > ? ORDER BY position LIMIT ?"
        rows = await self._ask(lambda connection: connection.execute(query, (after, count_max)).fetchall())
        return [FactRow(*row[1:]) for row in rows], rows[-1][0] if rows else after

    async def read_progress(self) -> int:
        query = f"SELECT coalesce(max(progress), 0) FROM {self._table}_progress WHERE name = ?"
        return int(await self._ask(lambda connection: connection.execute(query, (self._name,)).fetchone()[0]))

    async def write(self, rows: Sequence[FactRow], before: int, progress: int, now_s: float) -> None:
        values = (msgspec.json.encode(rows).decode(), now_s, self._name, progress, self._name, before)
        await self._ask(lambda connection: connection.execute(_IN_TURN + _WRITE.format(table=self._table), values))
