"""Keeps the facts of feedback, such as the suppression list, in tables that all nodes of a database share.

It uses the store's connection for queries, so that it needs no further one and cannot hold up a commit of mail. Its own
commits do not wait for a standby. If a failover loses one, it loses the node's progress too, and the node repeats it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import msgspec

from smtp_edge.core.queue.fact_table import FactRow
from smtp_edge.core.queue.sql.connection import Connection
from smtp_edge.features.postgres.tables import build_fact_tables

PRUNED_MAX = 10_000
"""The most facts that one statement deletes."""
_IN_TURN = """
SET LOCAL synchronous_commit = local; SET LOCAL lock_timeout = '5s';
SELECT pg_advisory_xact_lock(hashtext('_smtpmesh.fact'));
"""
"""Begins a change. Positions must be committed in order. A change is one request, so a frozen node holds no lock."""
_PRUNE = f"DELETE FROM fact WHERE position IN (SELECT position FROM fact WHERE kept_s <= ? LIMIT {PRUNED_MAX})"
_WRITE = """
INSERT INTO fact
SELECT number + (SELECT greatest(max(position), CAST(extract(epoch FROM now()) * 1000000 AS BIGINT)) FROM fact),
    item->>0, item->>1, CAST(item->>2 AS FLOAT8), CAST(item->>3 AS FLOAT8), item->>4, CAST(item->>5 AS FLOAT8)
FROM jsonb_array_elements(CAST(? AS JSONB)) WITH ORDINALITY AS given (item, number)
ON CONFLICT (kind, key) DO UPDATE SET (position, version, expires_s, body, kept_s) =
    (excluded.position, excluded.version, excluded.expires_s, excluded.body, excluded.kept_s)
WHERE (excluded.version, excluded.body, excluded.expires_s) > (fact.version, fact.body, fact.expires_s)
    OR fact.kept_s <= ?;
INSERT INTO fact_progress VALUES (?, 0) ON CONFLICT DO NOTHING;
UPDATE fact_progress SET progress = ? WHERE name = ? AND progress = ?
"""


class PostgresFacts:
    """The `FactTable` of the node `name`. `ask` runs a function with a connection, and raises StoreError."""

    def __init__(self, name: str, ask: Callable[[Callable[[Connection], Any]], Awaitable[Any]]) -> None:
        self._name = name
        self._ask = ask

    async def prepare(self, now_s: float) -> None:
        await self._ask(lambda connection: connection.execute(_IN_TURN + build_fact_tables() + _PRUNE, (now_s,)))

    async def read(self, after: int, count_max: int) -> tuple[list[FactRow], int]:
        query = f"SELECT position, {', '.join(FactRow._fields)} FROM fact WHERE position > ? ORDER BY position LIMIT ?"
        rows = await self._ask(lambda connection: connection.execute(query, (after, count_max)).fetchall())
        return [FactRow(*row[1:]) for row in rows], rows[-1][0] if rows else after

    async def read_progress(self) -> int:
        query = "SELECT coalesce(max(progress), 0) FROM fact_progress WHERE name = ?"
        return int(await self._ask(lambda connection: connection.execute(query, (self._name,)).fetchone()[0]))

    async def write(self, rows: Sequence[FactRow], before: int, progress: int, now_s: float) -> None:
        values = (msgspec.json.encode(rows).decode(), now_s, self._name, progress, self._name, before)
        await self._ask(lambda connection: connection.execute(_IN_TURN + _WRITE, values))
