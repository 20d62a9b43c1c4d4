"""Spares a smart host the repeat of a doubted refusal if other messages answer for it (`router.health.unconfirmed`)."""

from typing import assert_never

from router.decision import Hop
from router.health.unconfirmed import RetryDecision
from router.reading import About, Stage
from router.waiting import WaitReason
from smtp_edge.base.replies.parsing import parse_refusal
from smtp_edge.core.dispatch.context import Context
from smtp_edge.core.dispatch.refusals import find_doubted
from smtp_edge.core.dispatch.waiting_delivery import WaitingDelivery
from smtp_edge.sinks.api import Unreachable
from smtp_edge.sinks.engine.blocked import Blocked

CHECKS_WAIT_S = 1.0
"""How long a message stays on disk while the repeats of other messages are under way."""


def spare_repeat(context: Context, waiting: WaitingDelivery, hop: Hop) -> Unreachable | None:
    """Defer or bounce a delivery instead of resending it to a host that refused it while refusing all mail.

    Providers count refusals, so a few retries decide for all messages with the same reply. Return None if this one is
    to be sent now.
    """
    claim = waiting.claim
    at = context.clock()
    refusal = find_doubted(claim, hop.id, context.now(), at)
    wait = claim.delivery.wait
    if refusal is None or not refusal.reply:
        return None
    is_of_recipient = refusal.reading.about is About.RECIPIENT and refusal.reading.stage is Stage.RCPT
    must_stay = wait.refusal is not None and bool(wait.refusal.stay_at)
    awaits_other_exits = wait.objections and not (must_stay or is_of_recipient)
    if awaits_other_exits:
        return None
    match repeat := context.routing.decide_retry(hop, claim.delivery.class_id, refusal):
        case RetryDecision.SEND:
            return None
        case RetryDecision.WAIT if is_of_recipient and _has_unasked_exit(context, waiting):
            return None
        case RetryDecision.WAIT:
            age_s = (at - claim.entry.received_at).total_seconds()
            pause_s = context.configuration.reporting.policy.pause_at_age_s(age_s, context.store.entries_count)
            return Blocked(refusal.reply, retry_in_s=pause_s, cause=WaitReason.ATTEMPT_FAILED)
        case RetryDecision.AWAIT_CHECKS:
            return Blocked(refusal.reply, retry_in_s=CHECKS_WAIT_S, cause=WaitReason.ATTEMPT_FAILED)
        case RetryDecision.BOUNCE:
            status = parse_refusal(refusal.reply).status or "5.0.0"
            return Unreachable(f"{hop.name} said: {refusal.reply}", for_good=True, status=status)
        case _:
            assert_never(repeat)


def _has_unasked_exit(context: Context, waiting: WaitingDelivery) -> bool:
    """Return True if a working exit has not refused a delivery, so that another refusal would send it there."""
    return not context.routing.list_open_exits(waiting).issubset(waiting.claim.delivery.wait.refusers)
