"""Work that waits until the event loop has read all that has arrived, so that like work is done together.

The way of a message is more code than a processor's caches and branch predictors hold, and each write wakes a process
that may take the core. So the messages of a turn take each step together, and their writes follow each other. Nothing
waits for more to come: a single message is not delayed. The write of a stream between relays goes first, so that the
other relay works while this one makes its other writes.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Generic, TypeVar

T = TypeVar("T")


class EndOfTurn:
    """Like `call_soon`, but what a call asks for in its turn is done before the loop reads again."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._calls: deque[Callable[[], None]] = deque()
        self._due = False

    def call(self, work: Callable[[], None], *, first: bool = False) -> None:
        """Call it after those that were given before, or `first`. It must not ask for itself without end."""
        if not self._due:
            self._due = True
            self._loop.call_soon(self._run)
        if first:
            self._calls.appendleft(work)
        else:
            self._calls.append(work)

    def _run(self) -> None:
        calls = self._calls
        try:
            while calls:  # it grows meanwhile
                work = calls.popleft()
                try:
                    work()
                except Exception as error:
                    self._loop.call_exception_handler({"message": f"Exception in {work!r}", "exception": error})
        finally:
            self._due = False


@lru_cache(maxsize=8)
def end_of_turn(loop: asyncio.AbstractEventLoop) -> EndOfTurn:
    """The one that all on an event loop share."""
    return EndOfTurn(loop)


class Batch(Generic[T]):
    """Collects the items of a turn, and passes them to `handle` at its end."""

    def __init__(self, handle: Callable[[Sequence[T]], None]) -> None:
        self._handle = handle
        self._items: list[T] = []

    def add(self, item: T) -> None:
        """One more. Call it on the event loop."""
        if not self._items:
            end_of_turn(asyncio.get_running_loop()).call(self.flush)
        self._items.append(item)

    def flush(self) -> None:
        """Pass them on now, if there are any."""
        items, self._items = self._items, []
        if items:
            self._handle(items)
