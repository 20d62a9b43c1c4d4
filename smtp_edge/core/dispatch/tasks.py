"""Keeps track of the dispatcher's asyncio tasks, so that shutdown can await or cancel them together."""

import asyncio
import contextlib
from collections.abc import Coroutine

import structlog

from smtp_edge.base.runtime.background import BackgroundTasks

log = structlog.get_logger()


class Tasks:
    """The asyncio tasks of one dispatcher. An exception that ends a task is logged as a bug."""

    def __init__(self) -> None:
        self.stopping = False
        """True once the dispatcher is shutting down, so that no new attempts may begin."""
        self.background = BackgroundTasks()
        """The long-lived tasks, such as timer loops, that run until the dispatcher stops."""
        self._stopped = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()

    def spawn(self, work: Coroutine[None, None, None], *, at_once: bool = False) -> asyncio.Task[None]:
        """Run a coroutine that finishes by itself in a new task, which `wait` awaits and `cancel` cancels.

        With `at_once`, it runs up to its first wait within this call.
        """
        loop = asyncio.get_running_loop()
        task = loop.create_task(work, eager_start=True) if at_once else loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._finished)
        return task

    async def pause(self, delay_s: float) -> None:
        """Sleep, but wake up early if the dispatcher stops."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(delay_s):
                await self._stopped.wait()

    def begin_stop(self) -> None:
        """Set `stopping`, end all pauses and cancel the background work."""
        self.stopping = True
        self._stopped.set()
        self.background.cancel()

    async def wait(self) -> None:
        """Wait until all spawned tasks have ended, including those that start meanwhile."""
        while self._tasks:
            await asyncio.wait(self._tasks)

    def cancel(self) -> None:
        """Cancel all tasks without waiting for them."""
        self.begin_stop()
        for task in self._tasks:
            task.cancel()

    def _finished(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            # Event dispatcher.bug: There was an unexpected error while mail was scheduled or its outcome was recorded.
            log.error("dispatcher.bug", exc_info=error)
