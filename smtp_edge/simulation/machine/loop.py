"""An asyncio event loop in virtual time: when nothing is to be done, the clock jumps to what is due next.

    run(main(), start_s=0.0)      # asyncio.run, without waiting for anything

What runs on it may use tasks, timers, events, queues and executors (a job of an executor is done at once, in the loop's
own thread, so that every run is the same). It may not wait for sockets, pipes or threads: if nothing is due, and the
main task is not done, nothing will ever happen, and that is an error.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import Executor
from contextvars import Context
from heapq import heappop, heappush
from itertools import count
from typing import Any


class NothingDueError(RuntimeError):
    """Raised when a simulation is deadlocked: all tasks are waiting, and no timer is set that could wake one."""


class VirtualTimeLoop(asyncio.SelectorEventLoop):
    """An event loop in virtual time, which begins at `start_s`. It runs timers and callbacks, but does no real I/O."""

    def __init__(self, start_s: float = 0.0) -> None:
        super().__init__()
        self._now_s = start_s
        self._ready: deque[asyncio.Handle] = deque()
        self._timers: list[tuple[float, int, asyncio.TimerHandle]] = []
        """The pending timers, as a heap ordered by time.

        Timers with equal times run in the order in which they were set.
        """
        self._numbers = count()

    def time(self) -> float:
        """Return the virtual time in seconds."""
        return self._now_s

    def jump(self, duration_s: float) -> None:
        """Advance the virtual clock by `duration_s` seconds."""
        self._now_s += duration_s

    def call_soon(  # type: ignore[override]  # asyncio's is generic over a tuple of types
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        """Run a callback in the next turn of the loop."""
        handle = asyncio.Handle(callback, args, self, context)
        self._ready.append(handle)
        return handle

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """Run a callback at a virtual time."""
        timer = asyncio.TimerHandle(when, callback, args, self, context)
        self.add_timer(timer)
        return timer

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """Run a callback after a virtual delay."""
        return self.call_at(self._now_s + delay, callback, *args, context=context)

    def add_ready(self, handles: Sequence[asyncio.Handle], *, first: bool = False) -> None:
        """Schedule callbacks of a `Process` for the next iteration, ahead of all others if `first` is set."""
        if first:
            self._ready.extendleft(reversed(handles))
        else:
            self._ready.extend(handles)

    def add_timer(self, timer: asyncio.TimerHandle) -> None:
        """Run a timer of this loop or of a `Process` when it is due."""
        heappush(self._timers, (timer.when(), next(self._numbers), timer))

    def _run_once(self) -> None:
        """Run everything that is ready now, or else advance the clock to the next timer."""
        ready = self._ready
        timers = self._timers
        while timers and (not ready or timers[0][0] <= self._now_s):
            when, _, timer = heappop(timers)
            if not timer.cancelled():
                self._now_s = max(self._now_s, when)
                ready.append(timer)
        if not ready:
            raise NothingDueError("nothing is due, and the main task is not done: it would wait for ever")
        for _ in range(len(ready)):
            handle: Any = ready.popleft()
            if handle._cancelled:
                continue
            if handle._loop is self:
                handle._run()
            else:
                handle._loop.run_handle(handle)

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Do nothing: a cancelled timer is dropped when it would be due."""

    def run_in_executor[T](  # type: ignore[override]  # asyncio's is generic over a tuple of types; a job is a job
        self, executor: Executor | None, func: Callable[..., T], *args: Any
    ) -> asyncio.Future[T]:
        """Run a job at once, in the thread of the loop."""
        done: asyncio.Future[T] = self.create_future()
        try:
            done.set_result(func(*args))
        except Exception as error:
            done.set_exception(error)
        return done


def run[T](main: Coroutine[Any, Any, T], *, start_s: float = 0.0) -> T:
    """Run a coroutine in virtual time, as `asyncio.run` does in real time."""
    with asyncio.Runner(loop_factory=lambda: VirtualTimeLoop(start_s)) as runner:
        return runner.run(main)
