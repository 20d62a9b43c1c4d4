"""Defines what became of a recipient after an exit had accepted the message, and its form in the history.

It also works out from a message's history which exit took it for a recipient. This module does no I/O.
"""

import enum
from collections.abc import Container, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import NamedTuple

from router.addresses import canonical_address
from router.decision import PEER
from smtp_edge.core.queue.entry import DeliveryState, HistoryNote, MessageHistory, NoteFacts
from smtp_edge.core.queue.history_events import (
    HistoryEvent,
)

UNVERIFIED = " (unverified)"
"""Ends the event of a history line whose report came by mail. The lines are stored, so this must not change."""


class Later(enum.StrEnum):
    """What a report says has happened. The values are events in the history and statuses of `smtpmesh find`."""

    BOUNCED = "bounced-later"
    COMPLAINED = "complained"


@dataclass(frozen=True, slots=True)
class LateOutcome:
    """A bounce or a complaint that was reported for a recipient whom an exit had accepted."""

    kind: Later
    recipient: str
    hop: str
    words: str
    is_verified: bool
    """True if the report came with the secret of the exit's webhook. Anybody can send one by mail."""
    at: datetime

    def build_note(self) -> HistoryNote:
        """Return the line for the message's history."""
        event = self.kind.value if self.is_verified else self.kind + UNVERIFIED
        facts = NoteFacts(recipients=(self.recipient,))
        return HistoryNote(self.at, HistoryEvent(event), self.hop, self.words, self.recipient, facts)

    def covers(self, other: LateOutcome) -> bool:
        """Return True if `other` would add nothing to this outcome."""
        is_same = (self.kind, self.recipient) == (other.kind, other.recipient)
        return is_same and (self.is_verified or not other.is_verified)


class Handover(NamedTuple):
    """An exit's acceptance of a message for one recipient."""

    address: str
    """The recipient in its canonical form."""
    spelling: str
    """The recipient as it was sent."""
    note: HistoryNote


def list_events(kind: Later) -> tuple[str, str]:
    """Return the events of the history lines for one kind of outcome."""
    return kind.value, kind + UNVERIFIED


def list_late_outcomes(notes: Sequence[HistoryNote]) -> Iterator[LateOutcome]:
    """Yield the late outcomes in a history."""
    for note in notes:
        for kind in Later:
            if note.event in list_events(kind):
                for recipient in note.facts.recipients:
                    yield LateOutcome(kind, recipient, note.hop, note.reply, note.event == kind.value, note.at)


def list_handovers(mail: MessageHistory, addresses: Container[str]) -> Iterator[Handover]:
    """Yield the attempts in which an exit may have accepted a message for one of these canonical addresses.

    A recipient can have several, because the history does not always say which recipients each attempt had.
    """
    acceptances = (HistoryEvent.RELAYED, HistoryEvent.PART)
    taken = [note for note in mail.notes if note.event in acceptances and _is_exit(note.hop)]
    refused = _list_refused(mail.notes)
    deliveries = {who.address: delivery for delivery in mail.deliveries for who in delivery.recipients}
    for recipient in mail.entry.envelope.recipients:
        address = canonical_address(recipient.address)
        if address not in addresses or recipient.address in refused:
            continue
        own = deliveries.get(recipient.address)  # a recipient who was accepted before the others has none
        for note in taken:
            if own is None or (own.state is DeliveryState.RELAYED and own.last_hop == note.hop):
                yield Handover(address, recipient.address, note)


def _is_exit(hop: str) -> bool:
    return bool(hop) and not hop.startswith(f"{PEER}:")


def _list_refused(notes: Sequence[HistoryNote]) -> set[str]:
    """Return the recipients that the history names as refused in an attempt that others have passed."""
    return {address for note in notes if note.event == HistoryEvent.FAILED for address in note.facts.recipients}
