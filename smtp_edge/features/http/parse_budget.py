"""Limits the bytes of the requests that are parsed at once, since parsing takes about five times a request's size.

A request is admitted if it leaves at least its own size free, so large requests always leave room for smaller ones.
Besides, one request at a time may exceed the budget: the one that has waited longest. So every request gets its turn,
whatever its size, and at most `bytes_max` and one further request are parsed at once.

Only complete requests ask for room, and only while they are parsed. No client can hold a part of it by being slow.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

BUDGET_BYTES = 2 * 1024 * 1024
"""With more, larger requests would be parsed together, but small ones would wait longer for a thread."""


@dataclass(eq=False, slots=True)
class _Claim:
    """A request that waits for room, or has it."""

    size_bytes: int
    admitted: asyncio.Event = field(default_factory=asyncio.Event)


class ParseBudget:
    """Decides which requests are parsed now. The listeners' limits on connections bound the number that wait."""

    def __init__(self, bytes_max: int = BUDGET_BYTES) -> None:
        self.free_bytes = bytes_max
        self.waiting: list[_Claim] = []
        """The claims without room, oldest first."""
        self.excess: _Claim | None = None
        """The claim that was admitted beyond the budget."""

    @asynccontextmanager
    async def hold(self, size_bytes: int) -> AsyncIterator[None]:
        """Wait for room for a request, and keep it until the block ends."""
        claim = _Claim(size_bytes)
        self._admit_or_queue(claim)
        try:
            await claim.admitted.wait()
            yield
        finally:
            self._release(claim)

    def _admit_or_queue(self, claim: _Claim) -> None:
        if 2 * claim.size_bytes <= self.free_bytes:
            self.free_bytes -= claim.size_bytes
            claim.admitted.set()
        elif self.excess is None:
            self.excess = claim
            claim.admitted.set()
        else:
            self.waiting.append(claim)

    def _release(self, claim: _Claim) -> None:
        """Forget a claim, and offer its room to those that wait, oldest first."""
        if claim is self.excess:
            self.excess = None
        elif claim.admitted.is_set():
            self.free_bytes += claim.size_bytes
        else:
            self.waiting.remove(claim)
        waiting = self.waiting
        self.waiting = []
        for other in waiting:
            self._admit_or_queue(other)
