"""Builds the rows of history that have typed facts, and words their details. This module does no I/O.

Some rows also store their facts as a sentence, because the previous release knows nothing else.
"""

from collections.abc import Iterable
from datetime import datetime

from smtp_edge.core.queue.entry import HistoryNote, NoteFacts
from smtp_edge.core.queue.history_events import (
    AdoptionDetail,
    ExpansionDetail,
    HistoryEvent,
    NoticeDetail,
    RecipientsDetail,
    add_reading,
)

FATES_MAX = 20
"""Most rows that one attempt adds to the history for waiting recipients with different replies."""


def note_recipients(at: datetime, event: HistoryEvent, hop: str, line: RecipientsDetail) -> HistoryNote:
    """Build the row for those recipients of a delivery who have got one negative reply."""
    facts = NoteFacts(line.copy, line.addresses, line.unnamed_count, reading=line.reading)
    is_repeated = event == HistoryEvent.DEFERRED  # with each attempt, so the sentence would double the history
    return HistoryNote(at, event, hop, line.reply, "" if is_repeated else str(line), facts)


def note_taken(at: datetime, hop: str, reply: str, addresses: Iterable[str]) -> HistoryNote:
    """Build the row for recipients that a hop has accepted apart from the others of their delivery."""
    recipients = tuple(addresses)
    return HistoryNote(at, HistoryEvent.TAKEN, hop, reply, " ".join(recipients), NoteFacts(recipients=recipients))


def note_notice(at: datetime, notice: NoticeDetail, addresses: Iterable[str] = ()) -> HistoryNote:
    """Build the row for a notice to the sender. Without `addresses`, it is about the whole delivery."""
    facts = NoteFacts(recipients=tuple(addresses), notice=notice)
    return HistoryNote(at, HistoryEvent.BOUNCED, detail=str(notice), facts=facts)


def note_expansion(at: datetime, expansion: ExpansionDetail) -> HistoryNote:
    return HistoryNote(at, HistoryEvent.EXPANDED, detail=str(expansion), facts=NoteFacts(children=expansion.queue_ids))


def note_adoption(at: datetime, adoption: AdoptionDetail) -> HistoryNote:
    facts = NoteFacts(former_owner=adoption.former_owner)
    return HistoryNote(at, HistoryEvent.ADOPTED, detail=str(adoption), facts=facts)


def note_division(at: datetime, parts: Iterable[int]) -> HistoryNote:
    """Build the row from which on some recipients of a delivery are in the deliveries `parts`."""
    return HistoryNote(at, HistoryEvent.DIVIDED, facts=NoteFacts(parts=tuple(parts)))


def describe_detail(note: HistoryNote) -> str:
    """Return the detail of a row together with the facts that it does not mention."""
    facts = note.facts
    if note.has_own_reply and note.event != HistoryEvent.TAKEN:
        return str(RecipientsDetail(facts.copy or 0, facts.recipients, facts.unnamed_count, note.reply, facts.reading))
    return add_reading(" ".join(filter(None, (facts.outcome, note.detail))), facts.reading)
