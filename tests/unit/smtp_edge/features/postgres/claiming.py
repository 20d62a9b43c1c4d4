"""Claims deliveries from the stores of several nodes."""

import asyncio
from collections.abc import Sequence
from datetime import datetime

from smtp_edge.core.queue.entry import Claim
from smtp_edge.core.queue.sql.store import DatabaseStore
from tests.waiting import LIMIT_S


async def claim_all(stores: Sequence[DatabaseStore], count: int, at: datetime) -> list[tuple[DatabaseStore, Claim]]:
    """Claim until there are `count` claims. A delivery can be claimed only when its file has been fetched."""
    claims: list[tuple[DatabaseStore, Claim]] = []
    async with asyncio.timeout(LIMIT_S):
        while len(claims) < count:
            claims += [(store, claim) for store in stores for claim in await store.claim(200, at)]
            await asyncio.sleep(0.01)
    return claims
