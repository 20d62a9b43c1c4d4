"""Reports in `smtpmesh health` the messages that are stuck in the queue although other mail to their destination flows.

The records in the queue are counted, so a problem is shown for as long as the mail waits at this relay, also after a
restart or a takeover.
"""

from __future__ import annotations

import asyncio

import structlog

from smtp_edge.base.monitoring.findings import CRITICAL, Cause
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.config.own_classes import EVENTS_CLASS
from smtp_edge.core.dispatch.context import Context
from smtp_edge.core.queue.wait import Holder, Stuck, Wait

log = structlog.get_logger()

CHECK_S = 2.0
"""The shortest pause, in seconds, between two searches of the queue for stuck mail."""
PAUSE_FACTOR = 100
"""The pause between searches is this many times as long as the last search, so a large queue is read rarely."""
PAUSE_MAX_S = 60.0
PAUSE_PER_DELIVERY_S = 0.01
"""The pause is at most this long for each delivery. A slow search of a small queue only shows a busy machine."""

CAUSES = {
    Stuck.FAILURES: (Cause.REPEATED_FAILURES, "held after repeated failures (`smtpmesh queue --state held`)"),
    Stuck.POLICY: (Cause.ROUTE_POLICY, "wait because of the policy of their first route"),
    Stuck.NO_EXIT: (Cause.NO_CAPABLE_EXIT, "cannot reach an exit that takes them"),
    Stuck.EXITS_REFUSE: (Cause.MAIL_REFUSED, "wait because every exit refuses them"),
    Stuck.REFUSED: (Cause.MAIL_REFUSED, "wait although they were refused with 5yz"),
    Stuck.ADDRESS_BLOCKED: (Cause.MAIL_REFUSED, "wait because MX hosts refuse this node's address"),
    Stuck.NAMED_HOPS_OUT: (Cause.NAMED_HOSTS_OUT, "wait for the hosts that a route sink or table has named"),
    Stuck.SINK_FAILED: (Cause.SINK_FAILED, "wait because a sink failed"),
    Stuck.ENDPOINT_REFUSED: (Cause.EVENTS_WAIT, "wait because their HTTP endpoint refuses them"),
    Stuck.RESTORED: (Cause.RESTORED_MAIL, "are held because they may have been sent before a restore"),
    Stuck.OLD_COPY: (Cause.OLD_COPIES, "are held because they came from old copies or an heir was lost"),
}
WITHOUT_WAY_OUT = frozenset({Stuck.EXITS_REFUSE, Stuck.ADDRESS_BLOCKED})
"""The kinds of refused mail that no exit will take, which are therefore critical."""
ON_PURPOSE = (Holder.OPERATOR, Holder.SINK)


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
                shown = await _report(context)
            except StoreError as error:
                log.error("queue.search_failed", reason=str(error))
                shown = True
        pause_s = min(PAUSE_MAX_S, PAUSE_FACTOR * (context.now() - began), PAUSE_PER_DELIVERY_S * count)
        await asyncio.sleep(max(CHECK_S, pause_s))


async def _report(context: Context) -> bool:
    """Report or clear the problem of each cause in `health`. Return True if any mail is stuck."""
    counts = await context.store.count_stuck()
    for stuck, (cause, words) in CAUSES.items():
        if stuck in counts:
            count, example = counts[stuck]
            text = f"{count} {words}, such as {example.queue_id}: {example.wait.describe()}"
            subject = _name_subject(cause, example.wait)
            context.problems.show(cause, subject, text, level=CRITICAL if stuck in WITHOUT_WAY_OUT else None, key=stuck)
        else:
            context.problems.clear(cause, stuck)
    held = 0
    for holds, count in (await context.store.count_held()).items():
        if any(hold.holder in ON_PURPOSE for hold in holds):
            held += count
    if held:
        context.problems.show(
            Cause.MAIL_HELD, "", f"{held} held by an operator or a sink (`smtpmesh queue --state held`)"
        )
    else:
        context.problems.clear(Cause.MAIL_HELD)
    return bool(counts or held)


def _name_subject(cause: Cause, example: Wait) -> str:
    """Return what a finding about stuck mail is about, or an empty string for the node itself."""
    if cause is Cause.NAMED_HOSTS_OUT:
        return example.awaited_host.partition(":")[2]
    return EVENTS_CLASS if cause is Cause.EVENTS_WAIT else ""  # all relays have the same endpoint
