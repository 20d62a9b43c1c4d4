"""Shows deliveries in `smtpmesh health` that cannot leave, although other mail of their class can.

The last reply of a delivery says why it waits. The stored replies are searched, so a problem is shown for as long as
the mail waits at this relay, also after a restart or a takeover.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

import structlog

from router.choice.forwarding import TOO_MANY_HOPS
from smtp_edge.dispatch.context import Context
from smtp_edge.dispatch.wait_reasons import SINK_FAILURE, WAITS_FOR_EXIT
from smtp_edge.queue.store import StoreError

log = structlog.get_logger()

CHECK_S = 2.0
"""Shortest pause between two searches."""
PAUSE_FACTOR = 100
"""The pause is at least this many times as long as the last search took, so that a large queue is read rarely."""
PAUSE_MAX_S = 60.0


@dataclass(frozen=True, slots=True)
class Cause:
    """A reason for waiting that an operator should know about."""

    text: str
    patterns: tuple[str, ...]
    """The last replies of such mail, as patterns for SQL's LIKE."""
    critical: bool


CAUSES = (
    Cause("cannot reach an exit that takes them", (f"{WAITS_FOR_EXIT}%", f"{TOO_MANY_HOPS}%"), critical=True),
    Cause("wait because a sink failed", (f"%({SINK_FAILURE} %",), critical=False),
)


async def watch_stuck_mail(context: Context) -> None:
    """Keep one problem up to date for each of the `CAUSES`. Runs until cancelled."""
    shown = False
    while True:
        classes = (await context.store.summary()).classes
        began = context.now()
        if shown or any(backlog.deferred for backlog in classes):
            try:
                shown = sum([await _report(context, cause) for cause in CAUSES]) > 0
            except StoreError as error:
                log.error("queue.search_failed", reason=str(error))
                shown = True
        await asyncio.sleep(max(CHECK_S, min(PAUSE_MAX_S, PAUSE_FACTOR * (context.now() - began))))


async def _report(context: Context, cause: Cause) -> int:
    """Report or clear the problem of a cause, and return the number of its deliveries."""
    count, example = await context.store.count_by_reply(cause.patterns)
    if count:
        context.problems.report(cause.text, f"{count} {cause.text}, such as {example}", critical=cause.critical)
    else:
        context.problems.clear(cause.text)
    return count
