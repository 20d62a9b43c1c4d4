"""Defines the events of a message's history, and the sentences that its rows have as their detail.

The sentences are only shown. Programs read the typed facts of a row (`NoteFacts`).
"""

import enum
import re
from typing import NamedTuple

EXPANSION_CLIENT = "expansion of "
"""How `QueueEntry.client` begins for mail to the targets of aliases and lists."""
REMARK = "; the sink adds: "
NO_MESSAGES = "nothing is sent on"


class HistoryEvent(enum.StrEnum):
    """What a line of history records. The values are stored."""

    RECEIVED = "received"
    ATTEMPT = "attempt"
    """An attempt has failed."""
    RELAYED = "relayed"
    TAKEN = "taken"
    """A hop has accepted these recipients, and has left others of their delivery."""
    PART = "part"
    """The reply to a further transaction of an attempt, in releases before 0.8.0."""
    DEFERRED = "deferred"
    FAILED = "failed"
    EXPIRED = "expired"
    BOUNCED = "bounced"
    """A notice has been written to the sender, or an operator has ordered a bounce."""
    DROPPED = "dropped"
    """A delivery has failed, and its sender is null."""
    HELD = "held"
    """A hold, or else a wait for a next hop (`is_wait`)."""
    RELEASED = "released"
    RETRIED = "retried"
    EXPANDED = "expanded"
    REMOVED = "removed"
    MOVED = "moved"
    REROUTED = "rerouted"
    DIVIDED = "divided"
    """Some recipients have become deliveries of their own."""
    ADOPTED = "adopted"
    """The message was taken over from a dead node."""
    ENDED = "ended"
    """The delivery had ended before a backup was restored."""
    BOUNCED_LATER = "bounced-later"
    BOUNCED_LATER_UNVERIFIED = "bounced-later (unverified)"
    COMPLAINED = "complained"
    COMPLAINED_UNVERIFIED = "complained (unverified)"

    @classmethod
    def _missing_(cls, value: object) -> HistoryEvent:
        """Keep an event that only another release knows."""
        event = str.__new__(cls, value)
        event._name_ = "UNKNOWN"
        event._value_ = str(value)
        return event


ENDS_APART = (HistoryEvent.TAKEN, HistoryEvent.FAILED, HistoryEvent.EXPIRED)
"""The events with which the recipients that a row names end apart from their delivery."""
OWN_REPLIES = (*ENDS_APART, HistoryEvent.DEFERRED, HistoryEvent.HELD)
"""The events of the rows that can name recipients with their own reply to an attempt."""
LATE_EVENTS = (
    HistoryEvent.BOUNCED_LATER,
    HistoryEvent.BOUNCED_LATER_UNVERIFIED,
    HistoryEvent.COMPLAINED,
    HistoryEvent.COMPLAINED_UNVERIFIED,
)


def is_wait(event: str, reply: str, detail: str) -> bool:
    """Return True for a wait for a next hop. A real hold has no reply, and its detail says who holds the mail."""
    return event == HistoryEvent.HELD and bool(reply or not detail)


def strip_credit(text: str) -> str:
    """Return a peer's reply, or a text that quotes it, without the credit, which is meant for the router."""
    return re.sub(r"; backlog \S+=\d+(?: room=[\d,]+)?(?: line=[\d,]+)?", "", text)


# -- the reading of a reply, at the end of a line --

_READING = re.compile(r" \((about [a-z-]+(?:: .*)?)\)$")


def add_reading(text: str, reading: object) -> str:
    """Append what a reply is about (`router.reading.Reading`), if that is known."""
    return f"{text} ({reading})" if reading else text


def split_reading(text: str) -> tuple[str, str]:
    """Return a text without its reading, and the reading or an empty string."""
    found = _READING.search(text)
    return (text[: found.start()], found[1]) if found else (text, "")


class RecipientsDetail(NamedTuple):
    """Names those recipients of the delivery `copy` who have got one negative reply."""

    copy: int
    addresses: tuple[str, ...]
    unnamed_count: int
    reply: str
    reading: str = ""

    def describe(self) -> str:
        """Name the recipients and their reply."""
        more = f" and {self.unnamed_count} more" if self.unnamed_count else ""
        return add_reading(f"{', '.join(self.addresses)}{more}: {self.reply}", self.reading)

    def __str__(self) -> str:
        return f"delivery {self.copy} to {self.describe()}"


class NoticeDetail(NamedTuple):
    """Names a bounce or another notice to the sender, with its actions (RFC 3464)."""

    queue_id: str
    actions: tuple[str, ...]

    @property
    def is_bounce(self) -> bool:
        return "failed" in self.actions

    def __str__(self) -> str:
        return f"DSN {self.queue_id} {' '.join(self.actions)}"


class ExpansionDetail(NamedTuple):
    """Names the messages that have replaced a delivery."""

    cause: str
    recipient_count: int
    queue_ids: tuple[str, ...]

    def __str__(self) -> str:
        return f"{self.cause} to {self.recipient_count} recipients: {' '.join(self.queue_ids) or NO_MESSAGES}"


_OUTDATED = ", and held: the copy may be out of date"


class AdoptionDetail(NamedTuple):
    """Names the dead node from which a message was taken over."""

    former_owner: str
    is_held: bool = False

    def __str__(self) -> str:
        return f"from {self.former_owner}{_OUTDATED if self.is_held else ''}"
