"""Lets large messages take turns, so that together they delay each iteration of the event loop by about one chunk.

A small message needs some fifteen iterations from the connection to the final reply. If each of twenty large messages
handled a chunk in each iteration, the small one would wait for three hundred chunks.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from functools import lru_cache

CHUNK_INTERVAL_S = 0.004
"""A further chunk may go on for each such time that an iteration has taken, so that a busy loop starves no message."""


class ChunkLine:
    """The large messages that wait to read, hash or send their next chunk, in order."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._waiting: deque[Callable[[], None]] = deque()

    def call(self, go_on: Callable[[], None]) -> None:
        """Schedule `go_on` for a later iteration of the event loop, after those that wait already."""
        if not self._waiting:
            self._loop.call_soon(self._admit, self._loop.time())
        self._waiting.append(go_on)

    async def wait(self) -> None:
        """Wait for the caller's turn."""
        turn = asyncio.Event()
        self.call(turn.set)
        await turn.wait()

    def _admit(self, since: float) -> None:
        """Let the first waiting message go on, and one more for each `CHUNK_INTERVAL_S` since the time `since`."""
        now = self._loop.time()
        count = min(len(self._waiting), 1 + int((now - since) / CHUNK_INTERVAL_S))
        for _ in range(count):
            self._loop.call_soon(self._waiting.popleft())
        if self._waiting:
            self._loop.call_soon(self._admit, now)


@lru_cache(maxsize=8)
def chunk_line(loop: asyncio.AbstractEventLoop) -> ChunkLine:
    """Return the one `ChunkLine` of an event loop."""
    return ChunkLine(loop)
