"""Simulates an operating system process as a separate asyncio event loop that a test can suspend or kill.

All processes of a mesh share the clock and the order of callbacks of one `VirtualTimeLoop`. The code of a process sees
only its `Process` as the running loop, so every task, timer and executor job that it creates belongs to that process.
"""

import asyncio
import inspect
from collections.abc import Callable, Coroutine
from concurrent.futures import Executor
from contextvars import Context
from functools import partial
from typing import Any, cast

from smtp_edge.base.runtime.content_threads import disk_executor
from smtp_edge.simulation.machine.disk import COMMIT_S, Disk
from smtp_edge.simulation.machine.loop import VirtualTimeLoop

JOB_SHARE = 0.1
"""The simulated duration of an executor job, as a share of the time that a commit takes on a healthy disk.

On a slow disk, the disk's extra delay is added in full.
"""
CANCELS_MAX = 20
"""How often the tasks of a dead process are cancelled. A task may catch one cancellation and wait again."""


class Process(asyncio.AbstractEventLoop):
    """A simulated process: an event loop without sockets that runs in virtual time, and can be frozen or killed."""

    def __init__(self, world: VirtualTimeLoop, disk: Disk, name: str) -> None:
        self.world = world
        self.disk = disk
        self.name = name
        self.ended = False
        self.on_end: dict[Callable[[], None], None] = {}
        """An ordered set of callbacks that run when the process ends, to close its connections as a kernel would."""
        self._frozen_until = 0.0
        self._held: list[asyncio.Handle] = []
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._free_at: dict[Executor, float] = {}

    # -- what happens to a process -------------------------------------------------------------------------------------

    @property
    def frozen(self) -> bool:
        """True while the simulated process is suspended by `freeze`."""
        return self.world.time() < self._frozen_until

    def freeze(self, duration_s: float) -> None:
        """Run nothing for some time, like SIGSTOP followed by SIGCONT."""
        self._frozen_until = max(self._frozen_until, self.world.time() + duration_s)
        self.world.call_at(self._frozen_until, self._thaw)

    def end(self, clean_up: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """End the process at once. No timer of it fires any more, and its errors are ignored.

        Python cannot stop a task without running its `finally` blocks. So the tasks are cancelled, and the caller has
        to take the disk and the network away from them. `clean_up` runs after them, to close files.
        """
        self.ended = True
        self._frozen_until = 0.0
        self._thaw()
        for notify in list(self.on_end):
            notify()
        self.call_soon(self._cancel_tasks, CANCELS_MAX, clean_up)

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a task whose exception ends the run of the mesh."""
        task = self.create_task(work)
        task.add_done_callback(lambda done: done.cancelled() or done.result())
        return task

    def call_now(self, callback: Callable[..., object], *args: Any) -> None:
        """Run a callback in the process before returning, or after the thaw if the process is frozen."""
        self.run_handle(asyncio.Handle(callback, args, self))

    def run_handle(self, handle: asyncio.Handle) -> None:
        """Run a callback that is due, with this process as the running loop."""
        if self.ended and isinstance(handle, asyncio.TimerHandle):
            return
        if self._held or self.frozen:
            self._held.append(handle)
            return
        outer = asyncio._get_running_loop()
        asyncio._set_running_loop(self)
        try:
            handle._run()
        finally:
            asyncio._set_running_loop(outer)

    def _thaw(self) -> None:
        """Schedule the callbacks that became due during a freeze, unless a later freeze still lasts."""
        if not self.frozen:
            held = self._held
            self._held = []
            self.world.add_ready(held, first=True)

    def _cancel_tasks(self, rounds: int, clean_up: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Cancel all tasks, again and again for at most `rounds` rounds, and then start `clean_up`."""
        if not self._tasks or not rounds:
            self._tasks[asyncio.Task(clean_up(), loop=self)] = None
            return
        for task in list(self._tasks):
            task.cancel()
        self.call_soon(self.call_soon, self._cancel_tasks, rounds - 1, clean_up)

    # -- the interface of asyncio --------------------------------------------------------------------------------------

    def time(self) -> float:
        return self.world.time()

    def call_soon(  # type: ignore[override]  # asyncio's is generic over a tuple of types
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self, context)
        self.world.add_ready((handle,))
        return handle

    call_soon_threadsafe = call_soon  # type: ignore[assignment]

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        timer = asyncio.TimerHandle(when, callback, args, self, context)
        self.world.add_timer(timer)
        return timer

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        return self.call_at(self.world.time() + delay, callback, *args, context=context)

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task[T](self, coro: Coroutine[Any, Any, T], **options: Any) -> asyncio.Task[T]:
        """Start a task. A process that has ended starts none, so that nothing can restart what is cancelled."""
        if self.ended:
            for given in inspect.getcoroutinelocals(coro).values():  # or Python warns that these were never awaited
                if inspect.iscoroutine(given) and inspect.getcoroutinestate(given) == inspect.CORO_CREATED:
                    given.close()
            coro.close()
            return cast("asyncio.Task[T]", self.create_future())
        task = asyncio.Task(coro, loop=self, **options)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    def run_in_executor[T](  # type: ignore[override]
        self, executor: Executor | None, func: Callable[..., T], *args: Any
    ) -> asyncio.Future[T]:
        """Run a job a little later, without a thread. The jobs of an executor with one thread keep their order."""
        done: asyncio.Future[T] = self.create_future()
        if self.ended:
            self.call_soon(self._run_job, done, func, args)
            return done
        at = self.time() + max(0.0, self.disk.commit_s - (1 - JOB_SHARE) * COMMIT_S)
        if executor is not None and executor is not disk_executor():
            at = max(at, self._free_at.get(executor, 0.0))
            self._free_at[executor] = at
        self.call_at(at, self.disk.run_when_ready, partial(self._run_job, done, func, args))
        return done

    def _run_job[T](self, done: asyncio.Future[T], function: Callable[..., T], args: tuple[Any, ...]) -> None:
        """Run an executor job and put its result into `done`.

        Like a real thread, the job runs even if `done` was cancelled.
        """
        try:
            with self.disk.refuse_writes(getattr(function, "__self__", None)):
                result = function(*args)
        except Exception as error:
            if not done.cancelled():
                done.set_exception(error)
        else:
            if not done.cancelled():
                done.set_result(result)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if not self.ended:
            self.world.call_exception_handler(context)

    def get_task_factory(self) -> None:
        return None

    def get_debug(self) -> bool:
        return False

    def is_closed(self) -> bool:
        return False

    def is_running(self) -> bool:
        return True

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Do nothing: a cancelled timer is dropped when it would be due."""
