"""Postpones work to the end of the current event loop iteration (a "turn"), so that it can be done in batches.

The code that handles a message does not fit into a processor's caches, and each socket write wakes another process that
may take the core. It is therefore faster if many messages take each step together, and their writes follow each other.
Data for other nodes is written first, so that they can work while this node makes its remaining writes.

A batch goes on collecting for a few turns while the loop has other work in each of them. The loop never sleeps while a
batch waits, so a single message is not delayed.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from functools import lru_cache

LULL_TURNS_MAX = 8
"""The most turns for which work waits for a lull, which is a turn without other scheduled work."""
LULL_WAIT_S = 0.005
"""Work that has waited this long for a lull does not wait for a further turn."""


class LoopBatch:
    """Runs callbacks at the end of the current iteration of the event loop, before the loop polls for I/O again.

    Unlike with `call_soon`, that includes callbacks which are scheduled by such a callback.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._calls: deque[Callable[[], None]] = deque()
        self._due = False
        self._for_lull: list[Callable[[], None]] = []
        self._lull_turns_left = 0
        self._lull_deadline = 0.0

    def call(self, work: Callable[[], None], *, first: bool = False) -> None:
        """Schedule `work` for the end of this event loop iteration; with `first`, ahead of other scheduled work.

        `work` must not reschedule itself forever, because the loop would never poll for I/O again.
        """
        if not self._due:
            self._schedule()
        if first:
            self._calls.appendleft(work)
        else:
            self._calls.append(work)

    def call_in_lull(self, work: Callable[[], None]) -> None:
        """Schedule `work` for the end of the first iteration in which nothing is scheduled with `call`.

        On a loop that stays busy, `LULL_TURNS_MAX` and `LULL_WAIT_S` bound the wait.
        """
        if not self._due:
            self._schedule()
        if not self._for_lull:
            self._lull_turns_left = LULL_TURNS_MAX
            self._lull_deadline = self._loop.time() + LULL_WAIT_S
        self._for_lull.append(work)

    def _schedule(self) -> None:
        self._due = True
        self._loop.call_soon(self._run)

    def _run(self) -> None:
        """Run the scheduled callbacks, and before them the work that waits for a lull, unless that can wait longer."""
        calls = self._calls
        for_lull = self._for_lull
        busy = bool(calls and for_lull and self._lull_turns_left and self._loop.time() < self._lull_deadline)
        if busy:
            self._lull_turns_left -= 1
        try:
            while calls or (for_lull and not busy):  # the calls may add more
                work = for_lull.pop(0) if for_lull and not busy else calls.popleft()
                try:
                    work()
                except Exception as error:
                    self._loop.call_exception_handler({"message": f"Exception in {work!r}", "exception": error})
        finally:
            self._due = False
            if for_lull:
                self._schedule()


@lru_cache(maxsize=8)
def get_loop_batch(loop: asyncio.AbstractEventLoop) -> LoopBatch:
    """Return the shared `LoopBatch` of an event loop, which runs callbacks at the end of the current iteration."""
    return LoopBatch(loop)


class Batch[T]:
    """Collects items until the event loop has a lull, and then passes them to `handle` together."""

    def __init__(self, handle: Callable[[Sequence[T]], None]) -> None:
        self._handle = handle
        self._items: list[T] = []

    def add(self, item: T) -> None:
        """Add an item. Call this on the event loop."""
        if not self._items:
            get_loop_batch(asyncio.get_running_loop()).call_in_lull(self.flush)
        self._items.append(item)

    def flush(self) -> None:
        """Pass the collected items to `handle` now, if there are any."""
        items = self._items
        self._items = []
        if items:
            self._handle(items)
