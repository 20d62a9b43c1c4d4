"""Reports in `smtpmesh health` the messages that are stuck in the queue although other mail to their destination flows.

The last reply of a delivery says why it waits. The stored replies are searched, so a problem is shown for as long as
the mail waits at this relay, also after a restart or a takeover.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

import structlog

from router.choice.direct import ADDRESS_BLOCKED
from router.choice.forwarding import TOO_MANY_HOPS
from router.decision import EXITS_REFUSE
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.core.dispatch.context import Context
from smtp_edge.core.dispatch.refusal_note import FOR_CONTENT, IN_A_RUN, OPENING, describe_reply
from smtp_edge.core.dispatch.wait_reasons import SINK_FAILURE, WAITS_FOR_EXIT
from smtp_edge.core.queue.entry import FROM_OLD_COPY
from smtp_edge.core.send.transaction.fallback import HOST_REPLIED

log = structlog.get_logger()

CHECK_S = 2.0
"""The shortest pause, in seconds, between two searches of the queue for stuck mail."""
PAUSE_FACTOR = 100
"""The pause between searches for stuck mail is this many times as long as the last search, so a large queue is read
rarely.
"""
PAUSE_MAX_S = 60.0
PAUSE_PER_DELIVERY_S = 0.01
"""The pause is at most this long for each delivery. A slow search of a small queue only shows a busy machine."""


@dataclass(frozen=True, slots=True)
class Cause:
    """A reason why mail is stuck in the queue, and how to find such mail and report it in `smtpmesh health`."""

    text: str
    patterns: tuple[str, ...]
    """Patterns for SQL's LIKE that match the stored last reply of the deliveries that are stuck for this reason."""
    critical: bool
    held: bool = False
    """True if the deliveries that are stuck for this reason are in the held state, and False if they are deferred."""


HELD_AFTER_FAILURES = Cause(
    "held after repeated failures (`smtpmesh queue --state held`)", ("%, in % attempts",), critical=True, held=True
)
"""Mail that is held because this relay's own code or a sink failed on it several times in a row."""
CAUSES = (
    HELD_AFTER_FAILURES,
    Cause("cannot reach an exit that takes them", (f"{WAITS_FOR_EXIT}%", f"{TOO_MANY_HOPS}%"), critical=True),
    Cause("wait because every exit refuses them", (f"{EXITS_REFUSE}%", f"%{OPENING}account %"), critical=True),
    Cause(
        "wait although they were refused with 5yz",
        (
            *(f"%{OPENING}{about} %; 5yz%" for about in ("sender", "address", "host", "unknown")),
            f"%; 5yz%{IN_A_RUN}]",
            f"%{FOR_CONTENT}%; refused by %",
            f"%{HOST_REPLIED}5%",
        ),
        critical=False,
    ),
    Cause("wait because MX hosts refuse this relay's address", (f"{ADDRESS_BLOCKED}%",), critical=True),
    Cause("wait because a sink failed", (f"%({SINK_FAILURE} %",), critical=False),
    Cause("wait because their HTTP endpoint refuses them", ("451 4.2.0 the endpoint answered %",), critical=False),
    Cause(
        "are held because they came from old copies, and may have been sent or removed (`smtpmesh queue --state held`)",
        (FROM_OLD_COPY,),
        critical=False,
        held=True,
    ),
)


async def watch_stuck_mail(context: Context) -> None:
    """Search the queue for stuck mail from time to time, and report each cause in `smtpmesh health`.

    Runs until cancelled.
    """
    shown = False
    while True:
        summary = await context.store.summary()
        began = context.now()
        count = summary.held + sum(backlog.deferred for backlog in summary.classes)
        if shown or count:
            try:
                shown = sum([await _report(context, cause, summary.held) for cause in CAUSES]) > 0
            except StoreError as error:
                log.error("queue.search_failed", reason=str(error))
                shown = True
        pause_s = min(PAUSE_MAX_S, PAUSE_FACTOR * (context.now() - began), PAUSE_PER_DELIVERY_S * count)
        await asyncio.sleep(max(CHECK_S, pause_s))


async def _report(context: Context, cause: Cause, held_count: int) -> int:
    """Count the deliveries that are stuck for one cause, report or clear that problem in `health`, and return the
    count.
    """
    count, example = 0, ""
    if held_count or not cause.held:
        count, example = await context.store.count_by_reply(cause.patterns, held=cause.held)
    if count:
        queue_id, _, reply = example.partition(": ")
        text = f"{count} {cause.text}, such as {queue_id}: {describe_reply(reply)}"
        context.problems.report(cause.text, text, critical=cause.critical)
    else:
        context.problems.clear(cause.text)
    return count
