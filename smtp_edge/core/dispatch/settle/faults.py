"""Defers or holds a delivery when this node's own code raises an exception while handling it.

The delivery gives up its claim and is deferred. After `FAILURES_MAX` failures in a row it is held for the operator,
with the exception as the reason. It never bounces, because the fault is ours. Recipients that the next hop has already
accepted are not sent to again. The count is part of the delivery's last reply, so it survives a restart.

A delivery whose `route` sink keeps failing is held in the same way, after `ROUTING_FAILURES_MAX` failures.
`smtpmesh health` is critical while such mail is held.
"""

from __future__ import annotations

import re
from dataclasses import replace
from datetime import datetime, timedelta

from router.decision import PEER, OutcomeKind
from smtp_edge.base.monitoring.error_text import describe_error
from smtp_edge.core.dispatch.class_queues import Attempt, WaitingDelivery
from smtp_edge.core.queue.entry import Claim, DeliveryState, HistoryNote, Settlement
from smtp_edge.core.queue.retry_schedule import RetryPolicy

FAILURES_MAX = 4
ROUTING_FAILURES_MAX = 10
"""A delivery is held for the operator after its `route` sink has failed this many times in a row.

With the default retry schedule that takes 85 minutes, which allows for an outage of a service that the sink needs.
"""
FIRST_PAUSE_S = 1.0
"""The pause before a delivery is retried after its first internal error.

Later pauses follow the retry schedule, so that a temporary shortage of resources has time to end.
"""
REASON_CHARACTERS_MAX = 200
_FAILED_BEFORE = re.compile(r"internal error (\d+) of \d+: ")
_ROUTING_FAILED_BEFORE = re.compile(r" \(failure (\d+) of \d+\)$")


def plan_fault(
    waiting: WaitingDelivery, error: Exception, attempt: Attempt | None, policy: RetryPolicy, at: datetime
) -> Settlement:
    """Build the queue update that defers or holds a delivery after this node's own code raised `error` for it.

    `attempt` is the attempt whose result was being handled, if any. This function reads as little of the message as it
    can, since the message may be what caused the error.
    """
    delivery, reason = waiting.claim.delivery, summarise_error(error)
    before = _FAILED_BEFORE.match(delivery.last_reply)
    count = int(before[1]) + 1 if before else 1
    held = count >= FAILURES_MAX
    pause = timedelta(seconds=min(FIRST_PAUSE_S, policy.first_s) if count == 1 else policy.pause_s(count - 1))
    settlement = Settlement(
        *waiting.key,
        waiting.claim.token,
        DeliveryState.HELD if held else DeliveryState.DEFERRED,
        next_attempt_at=None if held else at + pause,
        # The last reply of deferred mail may be quoted in a bounce, so it does not include the exception's text.
        reply=f"internal error: {reason}, in {count} attempts"
        if held
        else f"internal error {count} of {FAILURES_MAX}: see the log",
        in_doubt_hop=delivery.in_doubt_hop,
        delay_notified=delivery.delay_notified,
        notes=(*waiting.notes, HistoryNote(at, "held" if held else "attempt", detail=f"internal error: {reason}")),
    )
    return settlement if attempt is None else _keep_result(settlement, attempt, reason, at)


def _keep_result(settlement: Settlement, attempt: Attempt, reason: str, at: datetime) -> Settlement:
    """Add the outcome of an attempt to the queue update that follows an internal error.

    Recipients that the next hop has accepted are removed, so that they do not get the message twice. If it is unknown
    whether the hop has the message, the hop is recorded as being in doubt.
    """
    hop, result, recipients = attempt.hop, attempt.result, attempt.waiting.claim.delivery.recipients
    if result.kind is OutcomeKind.IN_DOUBT or (attempt.error is not None and hop.kind is PEER):
        settlement = replace(settlement, in_doubt_hop=hop.id)
    accepted = {index for index, reply in enumerate(result.replies) if reply is not None and reply.positive}
    left = tuple(recipient for index, recipient in enumerate(recipients) if index not in accepted)
    if left:
        return replace(settlement, hop=hop.id, recipients=left if accepted else None)
    reply = str(result.reply)
    note = HistoryNote(at, "relayed", hop.id, reply, f"followed by an internal error: {reason}")
    return replace(
        settlement,
        state=DeliveryState.RELAYED,
        next_attempt_at=None,
        hop=hop.id,
        reply=reply,
        in_doubt_hop="",
        notes=(*attempt.waiting.notes, note),
    )


def count_routing_failure(claim: Claim, parking: Settlement, policy: RetryPolicy, at: datetime) -> Settlement:
    """Count a failure of a `route` sink in the deferral `parking`, and lengthen its pause.

    After `ROUTING_FAILURES_MAX` failures in a row the delivery is held for the operator instead.
    """
    if parking.next_attempt_at is None:  # its lifetime is over
        return parking
    before = _ROUTING_FAILED_BEFORE.search(claim.delivery.last_reply)
    count = int(before[1]) + 1 if before else 1
    if count < ROUTING_FAILURES_MAX:
        next_at = max(parking.next_attempt_at, at + timedelta(seconds=policy.pause_s(count)))
        reply = f"{parking.reply} (failure {count} of {ROUTING_FAILURES_MAX})"
        return replace(parking, next_attempt_at=next_at, reply=reply)
    reply = f"{parking.reply}, in {count} attempts"
    notes = (*parking.notes, HistoryNote(at, "held", detail=reply))
    return replace(parking, state=DeliveryState.HELD, next_attempt_at=None, reply=reply, notes=notes)


def keep_routing_failures(claim: Claim, parking: Settlement) -> Settlement:
    """Return the deferral `parking` with the delivery's earlier count of `route` sink failures added to its reply.

    This keeps the count from being reset when a delivery is deferred without the sink having been asked.
    """
    before = _ROUTING_FAILED_BEFORE.search(claim.delivery.last_reply)
    return replace(parking, reply=f"{parking.reply}{before[0]}") if before and parking.next_attempt_at else parking


def summarise_error(error: Exception) -> str:
    """Return the text of an exception as one short line of ASCII."""
    text = " ".join(describe_error(error)[:REASON_CHARACTERS_MAX].split())
    return text.encode("ascii", "backslashreplace").decode()
