"""Defers or holds a delivery when this node's own code raises an exception while handling it.

The delivery gives up its claim and is deferred. After `FAILURES_MAX` failures in a row it is held for the operator,
with the exception as the reason. It never bounces, because the fault is ours. Recipients that the next hop has already
accepted are not sent to again. The count is part of the delivery's record, so it survives a restart.

A delivery whose `route` sink keeps failing is held in the same way, after `ROUTE_FAILURES_MAX` failures.
`smtpmesh health` is critical while such mail is held.
"""

from dataclasses import replace
from datetime import datetime, timedelta

from router.decision import PEER, OutcomeKind
from router.waiting import WaitReason
from smtp_edge.base.monitoring.error_text import describe_error
from smtp_edge.core.dispatch.waiting_delivery import Attempt, WaitingDelivery
from smtp_edge.core.queue.entry import Claim, DeliveryState, HistoryNote, Settlement, plan_state
from smtp_edge.core.queue.history_events import (
    HistoryEvent,
)
from smtp_edge.core.queue.notes import note_taken
from smtp_edge.core.queue.retry_schedule import RetryPolicy
from smtp_edge.core.queue.wait import FAILURES_MAX, ROUTE_FAILURES_MAX, Hold, Holder, Wait

FIRST_PAUSE_S = 1.0
"""The pause before a delivery is retried after its first internal error.

Later pauses follow the retry schedule, so that a temporary shortage of resources has time to end.
"""
REASON_CHARACTERS_MAX = 200


def plan_fault(
    waiting: WaitingDelivery, error: Exception, attempt: Attempt | None, policy: RetryPolicy, at: datetime
) -> Settlement:
    """Build the queue update that defers or holds a delivery after this node's own code raised `error` for it.

    `attempt` is the attempt whose result was being handled, if any. This function reads as little of the message as it
    can, since the message may be what caused the error.
    """
    wait = waiting.claim.delivery.wait
    reason = summarise_error(error)
    count = wait.own_failures + 1
    words = f"internal error: {reason}"
    if wait.reason is not WaitReason.REFUSED_HERE:  # a bounce may quote the reply, so it omits the exception's text
        wait = replace(wait, reason=WaitReason.OWN_FAULT, reply="see the log")
    if count >= FAILURES_MAX:
        settlement = plan_failure_hold(waiting.claim, replace(wait, own_failures=0), words, count, at)
    else:
        pause = timedelta(seconds=min(FIRST_PAUSE_S, policy.first_s) if count == 1 else policy.pause_s(count - 1))
        note = HistoryNote(at, HistoryEvent.ATTEMPT, detail=words)
        wait = replace(wait, own_failures=count)
        settlement = replace(plan_state(waiting.claim, DeliveryState.DEFERRED, note, wait), next_attempt_at=at + pause)
    settlement = replace(settlement, attempted=True, notes=(*waiting.notes, *settlement.notes))
    return settlement if attempt is None else _keep_result(settlement, attempt, reason, at)


def plan_failure_hold(claim: Claim, wait: Wait, words: str, count: int, at: datetime) -> Settlement:
    """Build the queue update that holds a delivery, with the record `wait`, after `count` failures in a row."""
    hold = Hold(Holder.FAILURES, words=f"{words}, in {count} attempts")
    return plan_state(
        claim, DeliveryState.HELD, HistoryNote(at, HistoryEvent.HELD, detail=hold.words), wait.hold([hold])
    )


def _keep_result(settlement: Settlement, attempt: Attempt, reason: str, at: datetime) -> Settlement:
    """Add the outcome of an attempt to the queue update that follows an internal error.

    Recipients that the next hop has accepted are removed, so that they do not get the message twice. If it is unknown
    whether the hop has the message, the hop is recorded as being in doubt.
    """
    hop = attempt.hop
    result = attempt.result
    recipients = attempt.part.delivery.recipients
    if result.kind is OutcomeKind.IN_DOUBT or (attempt.error is not None and hop.kind is PEER):
        settlement = replace(settlement, in_doubt_hop=hop.id)
    accepted = {index for index, reply in enumerate(result.replies) if reply is not None and reply.positive}
    left = tuple(recipient for index, recipient in enumerate(recipients) if index not in accepted) + attempt.rest
    if left:
        addresses = [recipients[index].address for index in sorted(accepted)]
        taken = (note_taken(at, hop.id, str(result.reply), addresses),) if accepted else ()
        *earlier, last = settlement.notes
        return replace(settlement, hop=hop.id, recipients=left if accepted else None, notes=(*earlier, *taken, last))
    reply = str(result.reply)
    note = HistoryNote(at, HistoryEvent.RELAYED, hop.id, reply, f"followed by an internal error: {reason}")
    return replace(
        settlement,
        state=DeliveryState.RELAYED,
        next_attempt_at=None,
        hop=hop.id,
        reply=reply,
        in_doubt_hop="",
        notes=(*attempt.waiting.notes, note),
    )


def count_route_failure(claim: Claim, parking: Settlement, policy: RetryPolicy, at: datetime) -> Settlement:
    """Count a failure of a `route` sink in the deferral `parking`, and lengthen its pause.

    After `ROUTE_FAILURES_MAX` failures in a row the delivery is held for the operator instead.
    """
    if parking.next_attempt_at is None or parking.wait is None:  # its lifetime is over
        return parking
    count = claim.delivery.wait.route_failures + 1
    if count < ROUTE_FAILURES_MAX:
        next_at = max(parking.next_attempt_at, at + timedelta(seconds=policy.pause_s(count)))
        return replace(parking, next_attempt_at=next_at, wait=replace(parking.wait, route_failures=count))
    held = plan_failure_hold(claim, parking.wait, parking.wait.reply, count, at)
    notes = (*parking.notes, *held.notes)
    return replace(held, notes=notes, reports=parking.reports, delay_notified=parking.delay_notified)


def summarise_error(error: Exception) -> str:
    """Return the text of an exception as one short line of ASCII."""
    text = " ".join(describe_error(error)[:REASON_CHARACTERS_MAX].split())
    return text.encode("ascii", "backslashreplace").decode()
