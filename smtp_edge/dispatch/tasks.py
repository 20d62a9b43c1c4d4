"""The running tasks of a dispatcher, which are awaited or cancelled together."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Coroutine

import structlog

from smtp_edge.runtime.background import BackgroundTasks

log = structlog.get_logger()


class Tasks:
    """Tasks of one event loop. An exception that ends one is a bug, and is logged."""

    def __init__(self) -> None:
        self.stopping = False
        self._stopped = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()
        self.background = BackgroundTasks()
        """Work that goes on until the stop."""

    def spawn(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        """Start work that ends by itself."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._finished)
        return task

    async def pause(self, delay_s: float) -> None:
        """Sleep, but not beyond the stop."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(delay_s):
                await self._stopped.wait()

    async def finish(self, grace_s: float) -> None:
        """End the loops, and wait up to `grace_s` for the rest."""
        self.stopping = True
        self._stopped.set()
        self.background.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=grace_s)

    async def stop(self, grace_s: float) -> None:
        """Call `finish`, then cancel the remaining tasks."""
        await self.finish(grace_s)
        self.abandon()
        await asyncio.gather(*self._tasks, self.background.stop(), return_exceptions=True)

    def abandon(self) -> None:
        """Cancel everything, and wait for nothing."""
        self.stopping = True
        self.background.cancel()
        for task in self._tasks:
            task.cancel()

    def _finished(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("dispatcher.bug", exc_info=error)
