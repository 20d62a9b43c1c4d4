"""Runs processor-heavy work on the content of messages, such as conversion, in one dedicated thread.

On the event loop such work would stall every session. In asyncio's default pool, a burst of it would delay the disk
writes that share that pool. More than one thread would gain nothing, because they would compete for the GIL.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable
from typing import TypeVar, TypeVarTuple

from smtp_edge.base.runtime.breadcrumbs import CONTENT_SLOT, MarkingExecutor

T = TypeVar("T")
Arguments = TypeVarTuple("Arguments")


async def run_in_content_thread(work: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
    """Call `work` in the one thread that processes message content, and return its result. Calls run in order."""
    return await asyncio.get_running_loop().run_in_executor(_executor(), work, *arguments)


@functools.cache
def _executor() -> MarkingExecutor:
    executor = MarkingExecutor(1, "content")
    executor.slot = CONTENT_SLOT
    return executor
