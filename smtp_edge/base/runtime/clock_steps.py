"""Detects when the system clock is set back, so that retries are not delayed.

The retry times of deferred mail are wall-clock times. If the clock is set back by an hour, they are an hour further
away.
"""

import asyncio
from collections.abc import Awaitable, Callable
from datetime import datetime

CHECK_S = 5.0
STEP_MIN_S = 30.0
"""Jumps of the wall clock that are smaller than this are ignored, because they hardly affect retry times."""


async def watch_clock(
    now: Callable[[], float], clock: Callable[[], datetime], on_set_back: Callable[[float], Awaitable[None]]
) -> None:
    """Call `on_set_back` with the size of the jump in seconds whenever the system clock is set back.

    A jump shows in the distance to the monotonic clock `now`. This runs until it is cancelled.
    """
    offset_s = clock().timestamp() - now()
    while True:
        await asyncio.sleep(CHECK_S)
        before_s = offset_s
        offset_s = clock().timestamp() - now()
        if before_s - offset_s >= STEP_MIN_S:
            await on_set_back(before_s - offset_s)
