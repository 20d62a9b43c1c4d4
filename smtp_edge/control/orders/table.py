"""Keeps the orders that each node knows in rows of its own, in the queue's shared database.

A node takes from the database only what it would take from the writer itself. With one row for each order, the order of
a node that is not obeyed would replace one that is.
"""

from collections.abc import Callable, Sequence

import msgspec

from gossip.linkstate import NodeId
from smtp_edge.control.orders.standing import TIME_MAX_S
from smtp_edge.control.shared_facts.journal import Fact
from smtp_edge.core.queue.fact_table import FactRow, FactTable


class OrderTable:
    """The `FactTable` of the node with the queue `name`. `obeys` says whether it takes the orders of another node.

    `take` gets the facts that were read, and returns those of them that are new.
    """

    def __init__(
        self,
        table: FactTable,
        name: str,
        node_id: NodeId,
        *,
        obeys: Callable[[NodeId], bool],
        take: Callable[[Sequence[Fact]], Sequence[Fact]],
    ) -> None:
        self._table = table
        self._name = name
        self._node_id = node_id
        self._obeys = obeys
        self._take = take

    async def prepare(self, now_s: float) -> None:
        await self._table.prepare(now_s)

    async def read(self, after: int, count_max: int) -> tuple[list[FactRow], int]:
        """Pass all further facts to `take` at once, so that no undone order is in force in between."""
        facts: list[Fact] = []
        while True:
            rows, after = await self._table.read(after, count_max)
            facts += filter(None, map(self._decode, rows))
            if len(rows) < count_max:
                return [FactRow(*fact, TIME_MAX_S) for fact in self._take(facts)], after

    async def read_progress(self) -> int:
        return await self._table.read_progress()

    async def write(self, rows: Sequence[FactRow], before: int, progress: int, now_s: float) -> None:
        own = [
            row._replace(
                kind=self._name, key=_encode_pair(row.kind, row.key), body=_encode_pair(row.body, self._node_id)
            )
            for row in rows
        ]
        await self._table.write(own, before, progress, now_s)

    def _decode(self, row: FactRow) -> Fact | None:
        """Return the fact in a row, or None if the row is damaged or its writer is not obeyed."""
        try:
            kind, key = msgspec.json.decode(row.key, type=tuple[str, str])
            body, writer = msgspec.json.decode(row.body, type=tuple[str, str])
        except msgspec.DecodeError:
            return None
        is_obeyed = row.kind == self._name or self._obeys(NodeId(writer))
        return Fact(kind, key, row.version, row.expires_s, body) if is_obeyed else None


def _encode_pair(first: str, second: str) -> str:
    return msgspec.json.encode((first, second)).decode()
