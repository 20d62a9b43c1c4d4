"""Work that waits until the event loop has read all that has arrived, so that like work is done together.

The way of a message is more code than a processor's caches and branch predictors hold, and each write wakes a process
that may take the core. So the messages of a turn take each step together, and their writes follow each other. Nothing
waits for more to come: a single message is not delayed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Generic, TypeVar

T = TypeVar("T")


class EndOfTurn:
    """Like `call_soon`, but what a call asks for in its turn is done before the loop reads again."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._calls: list[Callable[[], None]] = []

    def call(self, work: Callable[[], None]) -> None:
        """Call it after those that were given before. It must not ask for itself without end."""
        if not self._calls:
            self._loop.call_soon(self._run)
        self._calls.append(work)

    def _run(self) -> None:
        try:
            for work in self._calls:  # it grows meanwhile
                try:
                    work()
                except Exception as error:
                    self._loop.call_exception_handler({"message": f"Exception in {work!r}", "exception": error})
        finally:
            self._calls = []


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
