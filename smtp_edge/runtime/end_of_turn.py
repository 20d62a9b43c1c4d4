"""Delays work until the event loop has read everything that has arrived, so that similar work is done together.

The code that a message passes does not fit into a processor's caches, and each write wakes another process that may
take the core. So all messages of one turn of the loop take each step together, and their writes follow each other.
Nothing waits for more messages, so a single message is not delayed. A stream between relays is written first, so that
the other relay can work while this one makes its remaining writes.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Generic, TypeVar

T = TypeVar("T")


class EndOfTurn:
    """Runs callbacks at the end of the current iteration of the event loop, before the loop polls for I/O again.

    Unlike with `call_soon`, that includes callbacks which are scheduled by such a callback.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._calls: deque[Callable[[], None]] = deque()
        self._due = False

    def call(self, work: Callable[[], None], *, first: bool = False) -> None:
        """Schedule `work` after the calls that wait, or before them if `first`.

        It must not reschedule itself forever.
        """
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
            while calls:  # the calls may add more
                work = calls.popleft()
                try:
                    work()
                except Exception as error:
                    self._loop.call_exception_handler({"message": f"Exception in {work!r}", "exception": error})
        finally:
            self._due = False


@lru_cache(maxsize=8)
def end_of_turn(loop: asyncio.AbstractEventLoop) -> EndOfTurn:
    """Return the shared `EndOfTurn` of an event loop, which runs callbacks at the end of the current iteration."""
    return EndOfTurn(loop)


class Batch(Generic[T]):
    """Collects items during one iteration of the event loop, and passes them to `handle` together at its end."""

    def __init__(self, handle: Callable[[Sequence[T]], None]) -> None:
        self._handle = handle
        self._items: list[T] = []

    def add(self, item: T) -> None:
        """Add an item. Call this on the event loop."""
        if not self._items:
            end_of_turn(asyncio.get_running_loop()).call(self.flush)
        self._items.append(item)

    def flush(self) -> None:
        """Pass the collected items to `handle` now, if there are any."""
        items, self._items = self._items, []
        if items:
            self._handle(items)
