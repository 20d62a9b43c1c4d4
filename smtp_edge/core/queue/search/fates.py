"""Says what has become of each recipient of a message: its state and its own last reply. This module does no I/O.

A delivery has one state and one reply, but its recipients may have got different replies, and some may have ended
before the others. Whatever shows a recipient's state or reply takes them from here, as deliveries that are narrowed to
the recipients with one fate.

    the recipients                          are told apart by
    still wait, for different replies       `Wait.own_replies`
    have ended apart from their delivery    the lines of history that name them
"""

from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import NamedTuple

from router.value import replace
from router.waiting import WaitReason
from smtp_edge.core.queue.entry import DeliveryState, HistoryNote, MessageHistory, QueuedDelivery
from smtp_edge.core.queue.history_events import HistoryEvent, RecipientsDetail
from smtp_edge.core.queue.wait import OwnReply, Wait
from smtp_edge.envelope import Recipient

ENDINGS = {
    HistoryEvent.TAKEN: DeliveryState.RELAYED,
    HistoryEvent.FAILED: DeliveryState.FAILED,
    HistoryEvent.EXPIRED: DeliveryState.EXPIRED,
}
"""The events of the lines that name recipients who have ended, each with their state."""


class RecipientStatus(NamedTuple):
    """Some recipients who have the same state and the same last reply."""

    delivery: QueuedDelivery
    """Their delivery, with only these recipients, and with their own state and reply."""
    ending: HistoryNote | None = None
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
    lines = filter(None, (RecipientsDetail.read(note.detail) for note in deferrals))
    own_replies = tuple(OwnReply(line.reply, line.addresses) for line in lines if line.copy == delivery.copy)
    return replace(delivery, wait=replace(delivery.wait, own_replies=own_replies)) if own_replies[1:] else delivery


def _list_ended(history: MessageHistory) -> Iterator[RecipientStatus]:
    """Yield a fate for each hop and reply with which lines of history have ended some recipients."""
    groups: dict[tuple[HistoryEvent, str, str], tuple[HistoryNote, list[RecipientsDetail]]] = {}
    for note in history.notes:
        if note.event in ENDINGS and (line := read_recipients(note)):
            groups.setdefault((note.event, note.hop, line.reply), (note, []))[1].append(line)
    if not groups:
        return
    deliveries = {recipient.address: delivery for delivery in history.deliveries for recipient in delivery.recipients}
    for (event, hop, reply), (note, lines) in groups.items():
        addresses = [address for line in lines for address in line.addresses]
        own = deliveries.get(addresses[0]) if addresses else None
        delivery = QueuedDelivery(
            queue_id=history.entry.queue_id,
            copy=own.copy if own else lines[0].copy,
            class_id=own.class_id if own else "",
            recipients=tuple(map(Recipient, addresses)),
            state=ENDINGS[event],
            last_hop=hop,
            wait=Wait(WaitReason.ANSWERED, reply),
        )
        yield RecipientStatus(
            delivery, note, event == HistoryEvent.FAILED and any(line.unnamed_count for line in lines)
        )


def read_recipients(note: HistoryNote) -> RecipientsDetail | None:
    """Return the recipients that a line of history names, with their reply, or None if it names none."""
    if note.event == HistoryEvent.TAKEN:
        return RecipientsDetail(0, tuple(note.taken), 0, note.reply)
    return RecipientsDetail.read(note.detail)


def list_divided_attempts(notes: Sequence[HistoryNote]) -> dict[tuple[datetime, str], list[RecipientsDetail]]:
    """Return the lines of each attempt whose recipients have got different replies, by its time and hop."""
    attempts: dict[tuple[datetime, str], list[RecipientsDetail]] = {}
    for note in notes:
        if line := RecipientsDetail.read(note.detail):
            attempts.setdefault((note.at, note.hop), []).append(line)
    return attempts
