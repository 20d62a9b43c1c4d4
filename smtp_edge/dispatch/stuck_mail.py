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
from smtp_edge.queue.entry import FROM_OLD_COPY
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
    held: bool = False
    """True if such mail is held, and not deferred."""


CAUSES = (
    Cause("cannot reach an exit that takes them", (f"{WAITS_FOR_EXIT}%", f"{TOO_MANY_HOPS}%"), critical=True),
    Cause("wait because a sink failed", (f"%({SINK_FAILURE} %",), critical=False),
    Cause(
        "are held because they came from old copies, and may have been sent or removed (`smtpmesh queue --state held`)",
        (FROM_OLD_COPY,),
        critical=False,
        held=True,
    ),
)


async def watch_stuck_mail(context: Context) -> None:
    """Keep one problem up to date for each of the `CAUSES`. Runs until cancelled."""
    shown = False
    while True:
        summary = await context.store.summary()
        began = context.now()
        if shown or summary.held or any(backlog.deferred for backlog in summary.classes):
            try:
                shown = sum([await _report(context, cause, summary.held) for cause in CAUSES]) > 0
            except StoreError as error:
                log.error("queue.search_failed", reason=str(error))
                shown = True
        await asyncio.sleep(max(CHECK_S, min(PAUSE_MAX_S, PAUSE_FACTOR * (context.now() - began))))


async def _report(context: Context, cause: Cause, held_count: int) -> int:
    """Report or clear the problem of a cause, and return the number of its deliveries."""
    count, example = 0, ""
    if held_count or not cause.held:  # held deliveries have no index, so their search reads the whole table
        count, example = await context.store.count_by_reply(cause.patterns, held=cause.held)
    if count:
        context.problems.report(cause.text, f"{count} {cause.text}, such as {example}", critical=cause.critical)
    else:
        context.problems.clear(cause.text)
    return count
