"""Reads from a message's history why a delivery that has ended was late. This module does no I/O."""

from collections.abc import Sequence

from router.waiting import describe_failure
from smtp_edge.admin.wording import THEN
from smtp_edge.core.queue.entry import HistoryNote, QueuedDelivery
from smtp_edge.core.queue.history_events import HistoryEvent
from smtp_edge.core.queue.notes import describe_detail

CAUSES_MAX = 3
"""Only the last causes are named. The history has them all."""
_ATTEMPTS = (HistoryEvent.ATTEMPT, HistoryEvent.RELAYED)


def explain_lateness(delivery: QueuedDelivery, own: Sequence[HistoryNote]) -> str:
    """Return the faults and limits that a finished delivery has met, given the history of its recipients."""
    last = delivery.last_hop, delivery.wait.reply
    ends = [number for number, note in enumerate(own) if note.event in _ATTEMPTS and (note.hop, note.reply) == last]
    return THEN.join(_list_causes(own[: ends[-1]] if ends else own)[-CAUSES_MAX:])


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
            causes.append(describe_failure(note.hop, note.reply or describe_detail(note)))
    return list(dict.fromkeys(causes))
