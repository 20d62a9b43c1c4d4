"""Records in a file which message is being processed, so that after a crash or a hang the cause can be found.

That a message was being delivered at the time of a crash proves nothing: it may only have waited for a slow server. So
a queue id is in the file only while code runs for that message, and is erased whenever that code waits. The file is
mapped into memory, so writing an id costs no system call, and the kernel keeps it however the process ends.

    how the process ended                               the suspected message is the one of
    a fatal signal such as SIGSEGV                      the thread that `faulthandler` names
    anything else (a watchdog, out of memory, exit)     the event loop, or else the thread that processes content

Other threads may be waiting for I/O, so their messages are not blamed if the process is killed.
"""

import asyncio
import faulthandler
import itertools
import mmap
import os
import re
import threading
import types
from collections.abc import Callable, Coroutine, Generator
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from smtp_edge.base.runtime.mapped_files import overwrite_in_place
from smtp_edge.base.runtime.task_variables import setting

MARKS_FILE = "working-on"
"""The file that says which message each thread is working on. It has one slot for each thread."""
TRACEBACK_FILE = "crash-traceback"
"""The file to which `faulthandler` writes the tracebacks after a fatal signal."""
SLOT_BYTES = 64
"""The size of a slot, which holds a thread id and a queue id, padded with blanks."""
SLOTS_COUNT = 64
"""The number of slots. If there are more threads, some share a slot."""
LOOP_SLOT = 0
"""The slot of the event loop's thread."""
CONTENT_SLOT = 1
"""The slot of the thread that processes message content."""
FIRST_OTHER_SLOT = 2
"""The slots from this one on are given to the other threads in turn."""
_EMPTY = b" " * SLOT_BYTES
_CRASHED_THREAD = re.compile(r"^Current thread 0x0*([0-9a-f]+)", re.MULTILINE)


@dataclass(slots=True)
class _Job:
    """The work on one message during a call of `working_on`. Tasks and threads that it starts inherit this object."""

    breadcrumbs: Breadcrumbs
    queue_id: str
    """The queue id of the message, or an empty string once `working_on` has returned.

    Tasks that outlive the call, such as a pooled connection, go on to serve other messages.
    """


_job: ContextVar[_Job | None] = ContextVar("job", default=None)


def find_culprit(folder: Path) -> tuple[str, str]:
    """Return the queue id of the message that the previous process was working on when it died, and its traceback.

    Either may be empty.
    """
    try:
        content = (folder / MARKS_FILE).read_text("ascii", "replace")
        traceback = (folder / TRACEBACK_FILE).read_text("ascii", "replace")
    except OSError:
        return "", ""
    slots = [content[start : start + SLOT_BYTES].split() for start in range(0, len(content), SLOT_BYTES)]
    crashed = _CRASHED_THREAD.search(traceback)
    suspects = [slot for slot in slots if slot[:1] == [crashed[1]]] if crashed else slots[:FIRST_OTHER_SLOT]
    return next((slot[1] for slot in suspects if len(slot) == 2), ""), traceback


class Breadcrumbs:
    """Records in a file which message each thread is working on, so that the next start can tell what caused a crash.

    Creating an instance erases the records of the previous process. Raises OSError.
    """

    def __init__(self, folder: Path) -> None:
        with (folder / MARKS_FILE).open("w+b", buffering=0) as file:
            overwrite_in_place(file.fileno())
            file.write(_EMPTY * SLOTS_COUNT)
            self._marks = mmap.mmap(file.fileno(), 0)
        self._traceback = folder / TRACEBACK_FILE
        self._traceback.write_bytes(b"")
        self._slots = itertools.cycle(range(FIRST_OTHER_SLOT, SLOTS_COUNT))
        self._thread = threading.local()

    def install(self) -> None:
        """Start recording which message the tasks and executor jobs of the running event loop are working on."""
        faulthandler.enable(os.open(self._traceback, os.O_WRONLY))  # it stays open until the process ends
        loop = asyncio.get_running_loop()
        loop.set_task_factory(self)
        loop.set_default_executor(MarkingExecutor(thread_name_prefix="asyncio"))

    def __call__(self, loop: asyncio.AbstractEventLoop, work: Any, **options: Any) -> asyncio.Task[Any]:
        """Create a task, as the loop's task factory.

        It counts as work on the same message as the task that creates it.
        """
        job = _job.get()
        if job is None or not job.queue_id:
            return asyncio.Task(work, loop=loop, **options)

        async def marked() -> Any:
            try:
                return await _mark_steps(job, work)
            except (SystemExit, KeyboardInterrupt) as error:  # asyncio would stop the loop, with no mark left
                raise RuntimeError(f"a task raised {type(error).__name__}") from error

        task = asyncio.Task(marked(), loop=loop, **options)
        task.add_done_callback(lambda _: work.close())  # a task that is cancelled at once never awaits it
        return task

    def call[T](self, slot: int | None, queue_id: str, work: Callable[[], T]) -> T:
        """Call `work`, and record `queue_id` in the given slot of the file while it runs.

        If `slot` is None, the slot of the calling thread is used.
        """
        if slot is None:
            slot = self._thread.slot = getattr(self._thread, "slot", None) or next(self._slots)
        place = slice(slot * SLOT_BYTES, (slot + 1) * SLOT_BYTES)
        outer = self._marks[place]
        self._marks[place] = f"{threading.get_ident():x} {queue_id}".encode().ljust(SLOT_BYTES)[:SLOT_BYTES]
        try:
            return work()
        finally:
            self._marks[place] = outer


async def working_on[T](queue_id: str, work: Coroutine[Any, Any, T]) -> T:
    """Await `work`, and record the message `queue_id` as the suspected cause if the process dies while `work` runs."""
    breadcrumbs = asyncio.get_running_loop().get_task_factory()
    if not isinstance(breadcrumbs, Breadcrumbs):
        return await work
    job = _Job(breadcrumbs, queue_id)
    try:
        with setting(_job, job):
            return await _mark_steps(job, work)
    finally:
        job.queue_id = ""


def call_for[T](queue_id: str, work: Callable[[], T]) -> T:
    """Call `work` on the event loop, and record the message `queue_id` as the suspected cause if the process dies."""
    breadcrumbs = asyncio.get_running_loop().get_task_factory()
    return breadcrumbs.call(LOOP_SLOT, queue_id, work) if isinstance(breadcrumbs, Breadcrumbs) else work()


class MarkingExecutor(ThreadPoolExecutor):
    """A thread pool that records which message each job works on, so that a crash can be traced to that message."""

    slot: int | None = None

    def submit[**P, T](self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Schedule the call, as `ThreadPoolExecutor.submit` does."""
        job = _job.get()
        if job is None:
            return super().submit(fn, *args, **kwargs)
        return super().submit(job.breadcrumbs.call, self.slot, job.queue_id, lambda: fn(*args, **kwargs))


@types.coroutine
def _mark_steps[T](job: _Job, work: Coroutine[Any, Any, T]) -> Generator[Any, Any, T]:
    """Await `work`, and record the job's queue id in the file only while `work` computes, never while it waits."""
    thrown: BaseException | None = None

    def step() -> Any:
        return work.send(None) if thrown is None else work.throw(thrown)

    while True:
        try:
            awaited = job.breadcrumbs.call(LOOP_SLOT, job.queue_id, step)
        except StopIteration as end:
            result: T = end.value
            return result
        try:
            thrown = None
            yield awaited
        except BaseException as error:
            thrown = error
