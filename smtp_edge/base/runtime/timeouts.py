"""Provides `within`, a cheaper `asyncio.timeout` for work that nearly always finishes in time.

    async with within(300):
        ...  # raises TimeoutError after 300 seconds, or up to `TICK_S` later

An event loop timer for each message would cost more than the rest of its handling. Instead, one timer checks all
timeouts of a loop ten times a second, while there are any.
"""

import asyncio
from collections.abc import Callable
from types import TracebackType

TICK_S = 0.1


class _Watch:
    """The running timeouts of one event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.limits: set[within] = set()
        self.timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        self.timer = self.loop.call_later(TICK_S, self._expire_due)

    def _expire_due(self) -> None:
        now = self.loop.time()
        for limit in [limit for limit in self.limits if limit.is_over(now)]:
            self.limits.discard(limit)
            limit.expire()
        self.timer = self.loop.call_later(TICK_S, self._expire_due) if self.limits else None


class within:
    """A cheaper `asyncio.timeout` that may expire up to a tenth of a second late. Use each object once.

    `stretch` is given the delay and the time when the delay is over, and may return a longer delay.
    """

    __slots__ = ("_began", "_cancelling", "_expired", "_stretch", "_task", "_watch", "delay_s", "until")
    _current: _Watch | None = None

    def __init__(self, delay_s: float, stretch: Callable[[float, float], float] | None = None) -> None:
        self.delay_s = delay_s
        self._stretch = stretch
        self._expired = False

    async def __aenter__(self) -> None:
        task = asyncio.current_task()
        assert task is not None
        loop = task.get_loop()
        watch = within._current
        if watch is None or watch.loop is not loop:
            watch = within._current = _Watch(loop)
        self._task = task
        self._cancelling = task.cancelling()
        self._watch = watch
        self._began = loop.time()
        self.until = self._began + self.delay_s
        watch.limits.add(self)
        if watch.timer is None:
            watch.start()

    def extend(self, least_s: float) -> None:
        """Give the running block at least this many more seconds."""
        self.until = max(self.until, self._watch.loop.time() + least_s)

    def is_over(self, now: float) -> bool:
        """Return True if the delay has passed, and is not stretched beyond this time."""
        if now < self.until:
            return False
        return self._stretch is None or now >= self._began + self._stretch(self.delay_s, now)

    def expire(self) -> None:
        """Cancel the task that is inside the `async with` block, so that the block raises TimeoutError."""
        self._expired = True
        self._task.cancel()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._watch.limits.discard(self)
        if self._expired and self._task.uncancel() <= self._cancelling and kind is asyncio.CancelledError:
            raise TimeoutError from error
