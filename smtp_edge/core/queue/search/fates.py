"""Says what has become of each recipient of a message: its state and its own last reply. This module does no I/O.

A delivery has one state and one reply, but its recipients may have got different replies, and some may have ended
before the others. Whatever shows a recipient's state or reply takes them from here, as deliveries that are narrowed to
the recipients with one fate.

    the recipients                          are told apart by
    still wait, for different replies       `Wait.own_replies`
    have ended apart from their delivery    the rows of history that name them, from which they get their `Ending`
"""

from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import NamedTuple

from router.value import replace
from router.waiting import WaitReason
from smtp_edge.core.queue.entry import (
    DeliveryState,
    Ending,
    EndKind,
    HistoryNote,
    MessageHistory,
    QueuedDelivery,
    classify_handover,
)
from smtp_edge.core.queue.history_events import HistoryEvent
from smtp_edge.core.queue.wait import OwnReply, Wait
from smtp_edge.envelope import Recipient

ENDINGS = {
    HistoryEvent.TAKEN: DeliveryState.RELAYED,
    HistoryEvent.FAILED: DeliveryState.FAILED,
    HistoryEvent.EXPIRED: DeliveryState.EXPIRED,
}
"""The events of the lines that name recipients who have ended, each with their state."""
_FAILURES = {HistoryEvent.FAILED: EndKind.BOUNCED, HistoryEvent.EXPIRED: EndKind.EXPIRED}


class RecipientStatus(NamedTuple):
    """Some recipients who have the same state and the same last reply."""

    delivery: QueuedDelivery
    """Their delivery, with only these recipients, and with their own state and reply."""
    apart: HistoryNote | None = None
    """The first line of history that names them, if they have ended apart from their delivery."""
    has_unnamed: bool = False
    """True if further recipients have bounced alike, whom an earlier release has not named."""


def list_fates(history: MessageHistory) -> list[RecipientStatus]:
    """Return the fates of a message's recipients: those of its deliveries, and then those that have ended apart."""
    ended = list(_list_ended(history))
    apart = {recipient.address for fate in ended for recipient in fate.delivery.recipients}
    fates: list[RecipientStatus] = []
    for delivery in history.deliveries:
        if apart and delivery.state.final:  # it keeps all recipients of its last attempt
            delivery = replace(delivery, recipients=tuple(it for it in delivery.recipients if it.address not in apart))
        if delivery.recipients:
            fates += map(RecipientStatus, divide_by_reply(_recall_replies(delivery, history.notes)))
    return fates + ended


def divide_by_reply(delivery: QueuedDelivery) -> list[QueuedDelivery]:
    """Return a waiting delivery once for each last reply of its recipients, in their order."""
    wait = delivery.wait
    if all(own.reply != wait.reply for own in wait.own_replies):  # there are none, or the delivery has a later reason
        return [delivery]
    replies = {address: own for own in wait.own_replies for address in own.addresses}
    groups: dict[int, tuple[OwnReply | None, list[Recipient]]] = {}
    for recipient in delivery.recipients:
        own = replies.get(recipient.address)
        groups.setdefault(id(own), (own, []))[1].append(recipient)
    return [replace(delivery, recipients=tuple(some), wait=_narrow_wait(wait, own)) for own, some in groups.values()]


def _narrow_wait(wait: Wait, own: OwnReply | None) -> Wait:
    if own is None:
        return replace(wait, own_replies=())
    refusal = replace(wait.refusal, reading=own.reading) if wait.refusal and own.reading else None
    return replace(wait, reply=own.reply, refusal=refusal, own_replies=())


def _recall_replies(delivery: QueuedDelivery, notes: Sequence[HistoryNote]) -> QueuedDelivery:
    """Add the own replies to a delivery that 0.13.0 has deferred, as far as its last lines of history name them."""
    if delivery.state.final or delivery.wait.own_replies or len(delivery.recipients) == 1:
        return delivery
    attempts = (note.at for note in reversed(notes) if note.event in (HistoryEvent.ATTEMPT, HistoryEvent.RELAYED))
    last_at = next(attempts, None)
    deferrals = (note for note in notes if note.at == last_at and note.event == HistoryEvent.DEFERRED)
    own = (note for note in deferrals if note.has_own_reply and note.facts.copy == delivery.copy)
    own_replies = tuple(OwnReply(note.reply, note.facts.recipients) for note in own)
    return replace(delivery, wait=replace(delivery.wait, own_replies=own_replies)) if own_replies[1:] else delivery


def _list_ended(history: MessageHistory) -> Iterator[RecipientStatus]:
    """Yield a fate for each reply with which an attempt has ended some recipients apart from their delivery."""
    groups: dict[tuple[HistoryEvent, datetime, int | None, str, str], list[HistoryNote]] = {}
    for note in history.notes:
        if note.event in ENDINGS and note.has_own_reply:
            groups.setdefault((note.event, note.at, note.facts.copy, note.hop, note.reply), []).append(note)
    if not groups:
        return
    classes = {delivery.copy: delivery.class_id for delivery in history.deliveries}
    for (event, at, copy, hop, reply), notes in groups.items():
        delivery = QueuedDelivery(
            queue_id=history.entry.queue_id,
            copy=copy or 0,
            class_id=classes.get(copy, "") if copy is not None else "",
            recipients=tuple(Recipient(address) for note in notes for address in note.facts.recipients),
            state=ENDINGS[event],
            last_hop=hop,
            wait=Wait(WaitReason.ANSWERED, reply),
            ending=Ending(_FAILURES.get(event) or classify_handover(hop), at),
        )
        has_unnamed = event == HistoryEvent.FAILED and any(note.facts.unnamed_count for note in notes)
        yield RecipientStatus(delivery, notes[0], has_unnamed)
