"""Builds what the `outcome` sinks are told: one result for each group of recipients with the same fate.

An attempt is described once: by its queue update if it has one, and otherwise by its replies. This module does no I/O.
"""

from smtp_edge.core.dispatch.waiting_delivery import Attempt, WaitingDelivery
from smtp_edge.core.queue.entry import DeliveryState, RecipientOutcome, Settlement
from smtp_edge.envelope import Recipient
from smtp_edge.sinks.api import DeliveryOutcome


def describe_settlement(waiting: WaitingDelivery, settlement: Settlement) -> list[DeliveryOutcome]:
    """Describe a queue update that has been stored."""
    entry = waiting.claim.entry
    recipients = settlement.recipients or waiting.claim.delivery.recipients
    fates = settlement.fates or (RecipientOutcome(settlement.state, settlement.reply, recipients),)
    common = settlement.queue_id, entry.global_id, entry.envelope.sender, settlement.hop
    origin = entry.written_by
    return [DeliveryOutcome(*common, fate.state.value, fate.reply, fate.recipients, origin=origin) for fate in fates]


def describe_unsettled(attempt: Attempt, *, goes_on: bool) -> list[DeliveryOutcome]:
    """Describe an attempt whose result is not stored. Nobody bounces then, so even 5yz counts as a deferral."""
    result = attempt.result
    entry = attempt.part.entry
    recipients = attempt.part.delivery.recipients
    last_refusal = None if result.reply is None or result.reply.positive else result.reply
    groups: dict[tuple[DeliveryState, str], list[Recipient]] = {}
    for recipient, reply in zip(recipients, result.replies or (None,) * len(recipients), strict=True):
        state = DeliveryState.RELAYED if reply is not None and reply.positive else DeliveryState.DEFERRED
        words = str(reply or last_refusal or result.reason or "no reply")
        groups.setdefault((state, words), []).append(recipient)
    common = entry.queue_id, entry.global_id, entry.envelope.sender, attempt.hop.id
    return [
        DeliveryOutcome(*common, state.value, words, tuple(group), goes_on, entry.written_by)
        for (state, words), group in groups.items()
    ]
