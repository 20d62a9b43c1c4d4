"""Runs the event loop of a simulation from synchronous code, and raises any exception of its tasks in the caller.

A test may also call it inside a running event loop (`async def` tests). The simulation's loop then runs in a separate
thread, and the caller blocks until it is done.
"""

import asyncio
import contextlib
import gc
import sys
from collections.abc import Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NoReturn

import structlog

from smtp_edge.simulation.gossip.world import BEGIN_S
from smtp_edge.simulation.machine.loop import VirtualTimeLoop
from smtp_edge.simulation.machine.syncs import Syncs
from smtp_edge.simulation.topology import MeshError

GC_THRESHOLDS = (20_000, 20, 50)
"""The arguments of `gc.set_threshold` while a simulation runs.

They are high because a simulation creates many short-lived objects and hardly any reference cycles.
"""


class Runner:
    """Runs a virtual-time event loop for synchronous callers.

    The first exception in a task or callback, or in a relay's log, ends the run and is raised to the caller.
    """

    def __init__(self, *, logs: bool) -> None:
        """Create the loop. With `logs`, relays log as structlog is configured; otherwise they are silent."""
        self.loop = VirtualTimeLoop(BEGIN_S)  # the time of the gossip
        self.loop.set_exception_handler(lambda _, context: self._fail(context.get("exception")))
        self.syncs = Syncs()
        self._logs = logs
        self._main: asyncio.Task[Any] | None = None
        self._error: BaseException | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run the simulation's event loop until `work` is done, and return its result."""
        if self.loop.is_closed() or self._main is not None:
            work.close()
            raise MeshError("the mesh is closed" if self.loop.is_closed() else "the mesh runs already: use at=")
        if asyncio._get_running_loop() is None:
            return self._run(work)
        with ThreadPoolExecutor(1, "simulated mesh") as thread:
            return thread.submit(self._run, work).result()

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start `work` as a task on the simulation's event loop."""
        task = self.loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._finish)
        return task

    @property
    def closed(self) -> bool:
        """True once the event loop has been closed, so that the simulation cannot continue."""
        return self.loop.is_closed()

    def close(self) -> None:
        """Cancel all tasks of the simulation, close its event loop and remove its disks."""
        self.loop.set_exception_handler(lambda *_: None)
        tasks = asyncio.all_tasks(self.loop)
        for task in tasks:
            task.cancel()
        self.run(_gather(tasks))
        self.loop.close()
        self.syncs.close()

    def _run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run the loop in this thread until `work` is done. Raises the first error of any task or callback."""
        main = self.loop.create_task(work)
        self._main = main
        try:
            logs = contextlib.nullcontext() if self._logs else self._silent_logs()
            with _rare_collections(), self.syncs.watching(), logs:
                self.loop.run_until_complete(self._main)
        except asyncio.CancelledError:
            if self._error is None:
                raise
        finally:
            self._main = None
        if self._error is not None:
            error = self._error
            self._error = None
            raise error
        return main.result()

    def _finish(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled():
            self._fail(task.exception())

    def _fail(self, error: BaseException | None) -> None:
        """End the run with `error`, unless it is None or an earlier error has ended the run."""
        if error is None or self._error is not None:
            return
        self._error = error
        if self._main is not None:
            self._main.cancel()

    @contextlib.contextmanager
    def _silent_logs(self) -> Iterator[None]:
        """Suppress the logs of relays, but end the run when one of them logs an exception, which is a bug."""
        configured = structlog.is_configured()
        previous = structlog.get_config()
        structlog.configure(
            processors=[self._read_event],
            wrapper_class=structlog.make_filtering_bound_logger("error"),
            cache_logger_on_first_use=False,
        )
        try:
            yield
        finally:
            structlog.reset_defaults()
            if configured:
                structlog.configure(**previous)

    def _read_event(self, _logger: object, _method: str, event: structlog.typing.EventDict) -> NoReturn:
        """Drop a relay's log event, as a structlog processor. An exception in the event ends the run."""
        if getattr(asyncio._get_running_loop(), "ended", False):  # a killed process logs nothing
            raise structlog.DropEvent
        error = event.get("exc_info")
        if event["event"] == "sink.wrong_answer":
            self._fail(MeshError(f"a sink or strategy gave {event.get('answer') or event.get('reason')} for an answer"))
        if isinstance(error, BaseException):
            self._fail(error)
        elif error:  # `exc_info=True` stands for the exception that is being handled
            self._fail(sys.exception())
        raise structlog.DropEvent


@contextlib.contextmanager
def _rare_collections() -> Iterator[None]:
    """Run the garbage collector less often during the block."""
    previous = gc.get_threshold()
    gc.set_threshold(*GC_THRESHOLDS)
    try:
        yield
    finally:
        gc.set_threshold(*previous)


async def _gather(tasks: set[asyncio.Task[Any]]) -> None:
    await asyncio.gather(*tasks, return_exceptions=True)
    await asyncio.sleep(1e-6)  # time passes only when the tasks of killed processes have ended
