"""Runs a node whose clock can be slowed down: `python -P slow_clock.py MODULE ARGUMENTS`.

Callgrind slows down a node's messages, but not its timers. On a busy machine the timers would take most of the
instructions. They cannot be subtracted, because their work depends on the mail: a node signs new advertisements only
while its figures change. This file imports nothing of the project, so that it runs earlier releases too.
"""

import asyncio
import runpy
import signal
import sys
import time
from collections.abc import Callable
from functools import partial
from time import monotonic
from typing import Any

import uvloop

SLOWDOWN = 50
"""About the factor by which callgrind slows down a program."""
CATCH_UP_SIGNAL = signal.SIGUSR2
"""Slows down the clock from now on, and makes the node do the work that it has put off, such as extending its index."""
PUT_OFF_S_MIN = 2.0
PUT_OFF_S_MAX = 6.0


class Clock:
    """A monotonic clock that runs `slowdown` times slower than the real one."""

    def __init__(self) -> None:
        self.slowdown = 1
        self._offset_s = 0.0

    def read(self) -> float:
        """Return the time in seconds."""
        return self._offset_s + monotonic() / self.slowdown

    def slow_down(self) -> None:
        """Change the speed without a jump."""
        self._offset_s = self.read() - monotonic() / SLOWDOWN
        self.slowdown = SLOWDOWN


CLOCK = Clock()


class SlowLoop(uvloop.Loop):
    """An event loop whose timers follow `CLOCK`."""

    def __init__(self) -> None:
        super().__init__()
        self._put_off: list[tuple[asyncio.TimerHandle, Callable[[], object]]] = []
        self.call_soon(self.add_signal_handler, CATCH_UP_SIGNAL, self._catch_up)

    def time(self) -> float:
        return CLOCK.read()

    def call_later(self, delay: float, callback: Any, *args: Any, context: Any = None) -> asyncio.TimerHandle:
        timer = super().call_later(delay * CLOCK.slowdown, callback, *args, context=context)
        if PUT_OFF_S_MIN <= delay <= PUT_OFF_S_MAX:
            self._put_off.append((timer, partial(self.call_soon, callback, *args, context=context)))
        return timer

    def _catch_up(self) -> None:
        CLOCK.slow_down()
        for timer, run_soon in self._put_off:
            if not timer.cancelled() and timer.when() > super().time():
                timer.cancel()
                run_soon()
        self._put_off.clear()


def main() -> None:
    """Run the module that the first argument names."""
    time.monotonic = CLOCK.read
    uvloop.Loop = SlowLoop
    runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
