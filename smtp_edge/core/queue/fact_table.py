"""Defines the table in which a store that outlives its machine keeps facts, such as orders, for all nodes."""

from collections.abc import Sequence
from typing import NamedTuple, Protocol


class FactRow(NamedTuple):
    """A fact, and the Unix time until which it is kept. A higher version replaces one with the same kind and key."""

    kind: str
    key: str
    version: float
    expires_s: float
    body: str
    kept_s: float


class FactTable(Protocol):
    """The facts in a shared database. All methods raise StoreError."""

    async def prepare(self, now_s: float) -> None:
        """Create the table if it is missing, and delete some facts that are no longer kept."""

    async def read(self, after: int, count_max: int) -> tuple[list[FactRow], int]:
        """Return the facts that were stored after a position, and the position from which to go on."""

    async def read_progress(self) -> int:
        """Return the `progress` of this node's last write that the database still has, or 0."""

    async def write(self, rows: Sequence[FactRow], before: int, progress: int, now_s: float) -> None:
        """Store those facts that are newer than the known ones. Store `progress` too, if the last one is `before`."""
