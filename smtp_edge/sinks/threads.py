"""Provides the threads in which sinks do blocking work.

Each sink has its own, because a call that hangs keeps its thread even after its time limit. So a sink can occupy
neither the threads of another sink nor those of the queue.
"""

import asyncio
from collections.abc import Callable
from contextvars import ContextVar

from smtp_edge.base.runtime.breadcrumbs import MarkingExecutor

THREADS_MAX = 16
"""Most threads of one sink. Further calls wait for one, within their time limit."""


class SinkThreads:
    """The threads of one sink. They are started when they are needed."""

    def __init__(self) -> None:
        self._pool: MarkingExecutor | None = None

    def open(self) -> MarkingExecutor:
        """Return the thread pool, which is created at the first call."""
        if self._pool is None:
            self._pool = MarkingExecutor(THREADS_MAX, thread_name_prefix="sink")
        return self._pool

    def release(self) -> None:
        """Let each thread end when its work is done, without waiting for that."""
        if self._pool is not None:
            self._pool.shutdown(wait=False)
            self._pool = None


own_threads: ContextVar[SinkThreads | None] = ContextVar("own_threads", default=None)
"""The threads of the sink whose code is running. Tasks that the sink starts inherit them."""
_UNBOUND = SinkThreads()
"""The threads for code that runs outside the calls of a sink, as when a test calls a sink directly."""


async def offload[**P, T](function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Run a blocking function in one of the calling sink's own threads, and return its result.

    If the caller is cancelled or times out, the function still runs to its end.
    """
    pool = (own_threads.get() or _UNBOUND).open()
    return await asyncio.get_running_loop().run_in_executor(pool, lambda: function(*args, **kwargs))
