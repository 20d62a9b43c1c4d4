"""Runs long-lived asyncio tasks, and restarts them when they fail.

A background task must run until its owner stops it. If it ends in any other way (it raises, returns, or is cancelled by
somebody else), it is started again in a new task after a pause.

Each failure goes to the event loop's exception handler, so an owner needs no reference to the node. A node installs
`handle_loop_errors`, which logs the failure and shows it in `smtpmesh health`. A simulation fails its run instead.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import structlog

from smtp_edge.base.monitoring.causes import CRITICAL, WARNING, Cause
from smtp_edge.base.monitoring.error_text import describe_error
from smtp_edge.base.monitoring.problems import Problems

log = structlog.get_logger()

PAUSE_FIRST_S = 0.1
PAUSE_MAX_S = 10.0
"""The pause before a restart doubles with each failure in a row, up to this bound."""
RECOVERED_S = 60.0
"""If a background task ran for this long before it failed, its count of consecutive failures starts again."""
FAILURES_CRITICAL = 3
"""After this many failures in a row, `health` reports a background task as critical: restarts do not help."""
SHOWN_S = 900.0
"""How long `health` shows a failure: long enough for a monitor that checks every few minutes."""

Work = Callable[[], Coroutine[Any, Any, object]]


class BackgroundTasks:
    """A group of long-lived asyncio tasks, each of which is restarted if it fails or returns.

    They are stopped together, and new ones may be started afterwards.
    """

    def __init__(self) -> None:
        self._wanted: set[asyncio.Task[object]] = set()
        self._running: set[asyncio.Task[object]] = set()
        """All tasks that have not ended yet, including those that were cancelled."""

    def start(self, name: str, work: Work) -> None:
        """Run `work()` until `cancel` or `stop` is called. Operators see `name` if the task fails."""
        self._start(name, work, failures=0, pause_s=0.0)

    def cancel(self) -> None:
        """Cancel all tasks without waiting for them."""
        wanted = self._wanted
        self._wanted = set()
        for task in wanted:
            task.cancel()

    async def stop(self) -> None:
        """Cancel all tasks and wait until they have ended."""
        self.cancel()
        await asyncio.gather(*self._running, return_exceptions=True)

    def _start(self, name: str, work: Work, *, failures: int, pause_s: float) -> None:
        """Run `work` in a new task after `pause_s`, and restart it when it ends. `failures` counts those in a row."""
        loop = asyncio.get_running_loop()
        recovered_at = loop.time() + pause_s + RECOVERED_S

        async def run() -> object:
            if pause_s:
                await asyncio.sleep(pause_s)
            return await work()

        def on_done(task: asyncio.Task[object]) -> None:
            """Restart the task unless its owner has cancelled it, and report a failure to the event loop."""
            self._running.discard(task)
            error = None if task.cancelled() else task.exception()
            wanted = task in self._wanted
            in_a_row = failures + 1 if loop.time() < recovered_at else 1
            if wanted:
                self._wanted.discard(task)
                next_pause_s = PAUSE_FIRST_S if in_a_row == 1 else min(2 * pause_s, PAUSE_MAX_S)
                self._start(name, work, failures=in_a_row, pause_s=next_pause_s)
            if wanted or error is not None:
                error = error or RuntimeError("the task was cancelled" if task.cancelled() else "the task returned")
                message = f"the background task '{name}' failed"
                loop.call_exception_handler(
                    {"message": message, "exception": error, "name": name, "failures": in_a_row}
                )

        task = loop.create_task(run(), name=name)
        self._wanted.add(task)
        self._running.add(task)
        task.add_done_callback(on_done)


def _is_write_after_close(error: BaseException | None) -> bool:
    """Return True if uvloop's TLS has tried to answer on a connection that was closed while its input waited.

    That happens when the process is short of processor time, and means only that the connection has ended. uvloop
    has no exception class for it.
    """
    return isinstance(error, RuntimeError) and str(error).endswith("the handler is closed")


def handle_loop_errors(problems: Problems) -> None:
    """Log failed background tasks and callbacks of the running event loop, and report them to `problems`."""

    def handle(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error = context.get("exception")
        reason = describe_error(error) if error is not None else "unknown error"
        if "failures" in context:
            name = context["name"]
            failures = context["failures"]
            # Event task.failed: A background task has raised an exception, and was restarted.
            log.error("task.failed", task=name, failures=failures, exc_info=error)
            often = f" {failures} times in a row" if failures > 1 else ""
            text = f"{context['message']}{often} and was restarted: {reason}"
            level = CRITICAL if failures >= FAILURES_CRITICAL else WARNING
            problems.show(Cause.INTERNAL_ERROR, name, text, level=level, lasts_s=SHOWN_S)
            return
        if "transport" in context and _is_write_after_close(error):
            return
        loop.default_exception_handler(context)
        if context["message"].startswith("Exception in"):  # a callback; other messages are about broken connections
            problems.show(Cause.INTERNAL_ERROR, "", f"internal error (see the log): {reason}", lasts_s=SHOWN_S)

    asyncio.get_running_loop().set_exception_handler(handle)
