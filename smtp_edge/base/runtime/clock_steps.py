"""Detects when the system clock is set back, so that retries are not delayed.

The retry times of deferred mail are wall-clock times. If the clock is set back by an hour, they are an hour further
away.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from datetime import datetime

CHECK_S = 5.0
STEP_MIN_S = 30.0
"""Jumps of the wall clock that are smaller than this are ignored, because they hardly affect retry times."""


class ClockSteps:
    """Detects jumps of the wall clock by comparing it with the monotonic clock."""

    def __init__(self, clock_s: float, now: float) -> None:
        self._offset_s = clock_s - now

    def read(self, clock_s: float, now: float) -> float:
        """Return the seconds by which the clock was set since the last call: negative if back, 0 if not at all."""
        step_s = clock_s - now - self._offset_s
        self._offset_s += step_s
        return step_s if abs(step_s) >= STEP_MIN_S else 0.0


async def watch_clock(
    now: Callable[[], float], clock: Callable[[], datetime], on_set_back: Callable[[float], Awaitable[None]]
) -> None:
    """Call `on_set_back` with the size of the jump in seconds whenever the system clock is set back.

    This runs until it is cancelled.
    """
    steps = ClockSteps(clock().timestamp(), now())
    while True:
        await asyncio.sleep(CHECK_S)
        step_s = steps.read(clock().timestamp(), now())
        if step_s < 0:
            await on_set_back(-step_s)
