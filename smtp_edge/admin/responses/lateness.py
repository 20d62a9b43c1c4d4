"""Reads from a message's history why a delivery that has ended was late. This module does no I/O."""

from collections.abc import Mapping, Sequence
from datetime import datetime

from router.decision import OutcomeKind
from router.value import replace
from router.waiting import describe_failure, names_host
from smtp_edge.admin.wording import THEN
from smtp_edge.core.queue.entry import HistoryNote, QueuedDelivery
from smtp_edge.core.queue.history_events import (
    AttemptDetail,
    HistoryEvent,
    RecipientsDetail,
)
from smtp_edge.core.queue.search.fates import list_divided_attempts
from smtp_edge.core.queue.search.query import COPIES_MAX

CAUSES_MAX = 3
"""Only the last causes are named. The history has them all."""


def explain_lateness(delivery: QueuedDelivery, notes: Sequence[HistoryNote], deliveries_count: int) -> str:
    """Return the faults and limits that a finished delivery has met, or an empty string if none is recorded.

    Lines of history do not name their delivery. So if the message has several, only the causes that name the delivery's
    last host count, no refusal unless it names the recipients, and nothing for a large list.
    """
    if deliveries_count > COPIES_MAX:
        return ""
    divided = list_divided_attempts(notes)
    earlier = _cut_at_end(delivery, notes)
    if deliveries_count > 1:
        earlier = [note for note in earlier if (note.at, note.hop) in divided or not _is_refusal(note)]
    causes = _list_causes(_keep_own_replies(delivery, earlier, divided))
    if deliveries_count > 1:
        causes = [cause for cause in causes if names_host(cause, delivery.last_hop)]
    return THEN.join(causes[-CAUSES_MAX:])


def _is_refusal(note: HistoryNote) -> bool:
    return note.event == HistoryEvent.ATTEMPT and AttemptDetail.read(note.detail).kind == OutcomeKind.MESSAGE_REFUSED


def _cut_at_end(delivery: QueuedDelivery, notes: Sequence[HistoryNote]) -> Sequence[HistoryNote]:
    """Return the lines before the attempt that has ended a delivery."""
    ending = delivery.last_hop, delivery.wait.reply
    ends = [number for number, note in enumerate(notes) if (note.hop, note.reply) == ending]
    return notes[: ends[-1]] if ends else notes


def _keep_own_replies(
    delivery: QueuedDelivery,
    notes: Sequence[HistoryNote],
    divided: Mapping[tuple[datetime, str], list[RecipientsDetail]],
) -> list[HistoryNote]:
    """Give each attempt with several replies the one that all of a delivery's recipients got, or leave it out."""
    addresses = {recipient.address for recipient in delivery.recipients}
    kept = []
    for note in notes:
        lines = divided.get((note.at, note.hop)) if note.event == HistoryEvent.ATTEMPT else None
        if lines is None:
            kept.append(note)
        else:
            own = (line.reply for line in lines if addresses.issubset(line.addresses))
            kept += [replace(note, reply=reply) for reply in own if reply != delivery.wait.reply]
    return kept


def _list_causes(notes: Sequence[HistoryNote]) -> list[str]:
    """Return the different causes in order. An attempt without a reply counts only if nothing tells more."""
    waits = " ".join(note.cause for note in notes).strip()
    causes = []
    for note in notes:
        is_failure = note.event == HistoryEvent.ATTEMPT and note.hop
        is_told = waits and note.reply in waits
        if note.cause:
            causes.append(note.cause)
        elif is_failure and not is_told:
            causes.append(describe_failure(note.hop, note.reply or note.detail))
    return list(dict.fromkeys(causes))
