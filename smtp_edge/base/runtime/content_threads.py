"""Runs the slow work on large mail in threads of its own, where it cannot delay the short jobs of small mail.

Processor-heavy work, such as conversion, has one thread, because several would only compete for the GIL. Spool files
are copied, synced and removed in a small pool. In asyncio's default pool, a burst of either would make signatures and
look-ups wait.
"""

import asyncio
import functools
from collections.abc import AsyncGenerator, Callable, Iterator

from smtp_edge.base.runtime.breadcrumbs import CONTENT_SLOT, MarkingExecutor

DISK_THREADS_COUNT = 8
"""The most spool files that are worked on at once. A disk combines the syncs that wait together."""
BATCH_BYTES = 256 * 1024


async def run_in_content_thread[T, *Arguments](work: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
    """Call `work` in the one thread that processes message content, and return its result. Calls run in order."""
    return await asyncio.get_running_loop().run_in_executor(_content_executor(), work, *arguments)


async def iterate_in_content_thread(pieces: Iterator[bytes]) -> AsyncGenerator[bytes]:
    """Yield the pieces of an iterator that runs in the content thread. Other jobs get a turn after `BATCH_BYTES`."""

    def take_batch() -> tuple[list[bytes], bool]:
        """Return the next `BATCH_BYTES` of pieces, and True if more may follow."""
        batch = []
        size_bytes = 0
        for piece in pieces:
            batch.append(piece)
            size_bytes += len(piece)
            if size_bytes >= BATCH_BYTES:
                return batch, True
        return batch, False

    more = True
    while more:
        batch, more = await run_in_content_thread(take_batch)
        for piece in batch:
            yield piece


async def run_in_disk_thread[T, *Arguments](work: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
    """Call `work` in one of the threads for spool files, and return its result."""
    return await asyncio.get_running_loop().run_in_executor(disk_executor(), work, *arguments)


@functools.cache
def _content_executor() -> MarkingExecutor:
    executor = MarkingExecutor(1, "content")
    executor.slot = CONTENT_SLOT
    return executor


@functools.cache
def disk_executor() -> MarkingExecutor:
    """Return the pool of threads for spool files."""
    return MarkingExecutor(DISK_THREADS_COUNT, "spool")
