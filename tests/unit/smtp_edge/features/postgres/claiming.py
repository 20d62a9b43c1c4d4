"""Waits for a condition for as long as a real PostgreSQL may need on a busy machine."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from datetime import datetime

from smtp_edge.core.queue.entry import Claim
from smtp_edge.core.queue.sql.store import DatabaseStore

LIMIT_S = 60.0


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(LIMIT_S):
        while not condition():  # noqa: ASYNC110  (there is no event for it)
            await asyncio.sleep(0.01)


async def claim_all(stores: Sequence[DatabaseStore], count: int, at: datetime) -> list[tuple[DatabaseStore, Claim]]:
    """Claim until there are `count` claims. A delivery can be claimed only when its file has been fetched."""
    claims: list[tuple[DatabaseStore, Claim]] = []
    async with asyncio.timeout(60):
        while len(claims) < count:
            claims += [(store, claim) for store in stores for claim in await store.claim(200, at)]
            await asyncio.sleep(0.01)
    return claims
