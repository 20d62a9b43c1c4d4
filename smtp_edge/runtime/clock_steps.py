"""Notices that the clock of the machine was set.

Deferred mail waits for a time of day. When the clock is set back by an hour, that time is an hour further away.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable

CHECK_S = 5.0
STEP_MIN_S = 30.0
"""Jumps of the wall clock that are smaller than this are ignored, because they hardly affect retry times."""


class ClockSteps:
    """Compares the wall clock with the monotonic clock."""

    def __init__(self, clock_s: float, now: float) -> None:
        self._offset_s = clock_s - now

    def read(self, clock_s: float, now: float) -> float:
        """Return the seconds by which the clock was set since the last call: negative if back, 0 if not at all."""
        step_s = clock_s - now - self._offset_s
        self._offset_s += step_s
        return step_s if abs(step_s) >= STEP_MIN_S else 0.0


async def watch_clock(on_set_back: Callable[[float], Awaitable[None]]) -> None:
    """Call `on_set_back` with the seconds whenever the clock is set back, until cancelled."""
    steps = ClockSteps(time.time(), time.monotonic())
    while True:
        await asyncio.sleep(CHECK_S)
        step_s = steps.read(time.time(), time.monotonic())
        if step_s < 0:
            await on_set_back(-step_s)
