"""Waits for a condition, for as long as a busy machine may need."""

import asyncio
from collections.abc import Callable

LIMIT_S = 60.0
"""The limit for anything that a test expects to happen. A higher value only makes a failing test take longer."""
POLL_S = 0.002


async def until(condition: Callable[[], object], *, limit_s: float = LIMIT_S) -> None:
    """Let the event loop run until the condition holds. Raises TimeoutError.

    Pass a shorter `limit_s` only if the test is about that time.
    """
    async with asyncio.timeout(limit_s):
        while not condition():  # noqa: ASYNC110  (nothing announces these conditions)
            await asyncio.sleep(POLL_S)
