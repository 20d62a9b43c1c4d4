"""Tells an exit that can be reached but defers all mail from one that defers only some messages.

No mail is held back because of this. Operators are told, and the waiting mail is retried when such an outage ends.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from router.decision import AttemptOutcome, HopKind, OutcomeKind
from router.health.streaks import STREAK_MAX, STREAK_MIN
from router.health.suspensions import WAKE_AFTER_S
from router.reading import About, Reading, Stage

FAILED_MESSAGES_MAX = 1000
"""Most messages whose first failure at a smart host is remembered. The oldest are forgotten first."""


def is_deferral(outcome: AttemptOutcome) -> bool:
    """Return True for a 4yz reply to a message, or if a smart host has broken off after it got all of the message.

    An API's status 500 is of the second kind. A host that stays silent is judged by `router.health.hangs` instead.
    """
    if outcome.kind is OutcomeKind.IN_DOUBT:
        return outcome.hop.kind is HopKind.SMART_HOST and not outcome.was_unanswered
    return outcome.kind is OutcomeKind.MESSAGE_REFUSED and outcome.reading is not None and not outcome.reading.permanent


def is_host_deferral(reading: Reading | None) -> bool:
    """Return True for a 4yz reply that shows a fault of the host, unlike greylisting, a limit or a full mailbox."""
    if reading is None or reading.permanent or reading.is_greylisting:
        return False
    return reading.about is About.HOST or (reading.about is About.UNKNOWN and reading.stage is not Stage.RCPT)


@dataclass(slots=True)
class Deferrals:
    """The deferrals of an exit since it last accepted a message."""

    since: float
    """When the first deferral happened, in monotonic seconds."""
    reply: str = ""
    """The latest reply."""
    at: float = 0.0
    messages: set[str] = field(default_factory=set)
    """The first messages that the exit has deferred for a fault of its own."""
    defers_all_mail: bool = False
    """Whether the exit has deferred enough messages for a fault of its own that it seems to take none."""
    only_domain: str = ""
    """The domain of those messages, if all were deferred at RCPT for the same one, whose server may be the cause."""

    def add(self, outcome: AttemptOutcome, now: float, *, accepted_other_mail: bool) -> None:
        """Record a deferral, and conclude that the exit defers all mail once enough different messages show that.

        If the reply does not blame the host, only a repeated deferral allows that conclusion, because the first may be
        greylisting. `accepted_other_mail` means that the exit has accepted mail since this message first failed, so
        that this deferral proves nothing.
        """
        self.reply = outcome.reason
        self.at = now
        reading = outcome.reading
        may_be_host_fault = outcome.kind is OutcomeKind.IN_DOUBT or is_host_deferral(reading)
        if accepted_other_mail or not may_be_host_fault:
            return
        is_explained = reading is not None and reading.about is About.HOST
        is_sure = is_explained or outcome.message in self.messages
        domain = outcome.domain if reading is not None and reading.stage is Stage.RCPT else ""
        self.only_domain = domain if domain == self.only_domain or not self.messages else ""
        if len(self.messages) < STREAK_MAX:
            self.messages.add(outcome.message)
        self.defers_all_mail |= is_sure and len(self.messages) >= STREAK_MIN

    def is_outage(self, now: float) -> bool:
        """Return True if the exit has deferred all mail for so long that its recovery should wake that mail."""
        return bool(self.messages) and now - self.since >= WAKE_AFTER_S
