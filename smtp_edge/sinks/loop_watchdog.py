"""Detects sinks that block the event loop, and ends their calls at the time limit.

`steps` measures how long a coroutine runs between two waits. Most sinks answer without waiting at all, and then the
caller need not set a timeout.
"""

import asyncio
from collections.abc import Awaitable, Callable, Generator
from contextlib import suppress
from time import perf_counter
from typing import Any

from smtp_edge.sinks.threads import SinkThreads, own_threads

HELD_S = 0.1
"""A sink that blocks the event loop for longer than this is named in the log."""
CLEAN_UP_S = 2.0
"""How long a call may go on after its time limit has cancelled it. A client may be waiting meanwhile."""


class steps[T](Awaitable[T]):
    """Wraps the awaitable `question`, and times how long it blocks the event loop between two waits (a step).

    `on_held` is called with the duration in seconds of each step that took longer than `HELD_S`. During a step,
    `offload` uses `threads`.
    """

    result: T

    def __init__(
        self, question: Awaitable[T], on_held: Callable[[float], None], threads: SinkThreads | None = None
    ) -> None:
        self._work = question.__await__()
        self._on_held = on_held
        self._threads = threads
        self._waited_for: Any = None
        self._last_limit: asyncio.Timeout | None = None

    def begin(self) -> bool:
        """Run the wrapped awaitable up to its first wait. Return True if it has finished, so that `result` is set.

        Call this in the task that will await the rest.
        """
        return self._step(None)

    async def finish(self, limit_s: float) -> None:
        """Run the wrapped awaitable to its end. Raises TimeoutError after `limit_s`, even if it catches cancellations.

        An answer after the limit does not count, because a filter that was interrupted would seem to have no objection.
        """
        self._last_limit = asyncio.timeout(limit_s + CLEAN_UP_S)
        async with self._last_limit, asyncio.timeout(limit_s) as limit:
            await self
        if limit.expired():
            raise TimeoutError

    def __await__(self) -> Generator[Any, Any, T]:
        """Run the wrapped awaitable from where `begin` left it to its end, timing each stretch between two waits."""
        over = False
        while not over:
            thrown: BaseException | None = None
            try:
                if self._waited_for is None or type(self._waited_for) is asyncio.Future:
                    yield self._waited_for
                else:
                    yield from self._wait_for_child(self._waited_for).__await__()
            except BaseException as error:
                thrown = error
            over = self._step(thrown)
            if self._last_limit is not None and self._last_limit.expired():
                with suppress(RuntimeError):  # the awaitable has caught GeneratorExit too, and is never resumed
                    self._work.close()
                raise TimeoutError
        return self.result

    async def _wait_for_child(self, child: asyncio.Future[Any]) -> None:
        """Wait for a task or a `gather`, and pass cancellations on to it, but give up at the last limit.

        A task that awaits the child directly is never woken if the child ignores its cancellation.
        """
        while not child.done():
            try:
                await asyncio.wait([child])
            except asyncio.CancelledError:
                if not child.cancel() or (self._last_limit is not None and self._last_limit.expired()):
                    raise

    def _step(self, thrown: BaseException | None) -> bool:
        """Run the awaitable up to its next wait, after raising `thrown` in it if given. Return True at its end."""
        began = perf_counter()
        token = own_threads.set(self._threads)
        try:
            self._waited_for = next(self._work) if thrown is None else self._work.throw(thrown)
        except StopIteration as end:
            self.result = end.value
            return True
        finally:
            own_threads.reset(token)
            if (took_s := perf_counter() - began) > HELD_S:
                self._on_held(took_s)
        return False
