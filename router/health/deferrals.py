"""Distinguishes an exit that defers all mail from one that defers only some messages.

    state          since it last accepted a message, the exit has deferred
    SOME_MAIL      mail only for reasons such as greylisting, a limit or a full mailbox
    HOST_FAULT     at least one message for what may be a fault of the host
    ALL_MAIL       `STREAK_MIN` messages in that way, and has blamed itself or deferred one of them twice

No mail is held back because of this. Operators are told, and the waiting mail is retried when such an outage ends.
"""

import enum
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


class DeferralState(enum.Enum):
    """How much an exit's deferrals say about the exit. The table above describes the states."""

    SOME_MAIL = enum.auto()
    HOST_FAULT = enum.auto()
    ALL_MAIL = enum.auto()


@dataclass(slots=True)
class Deferrals:
    """The deferrals of an exit since it last accepted a message."""

    since: float
    """When the first deferral happened, in monotonic seconds."""
    reply: str = ""
    """The latest reply."""
    at: float = 0.0
    """When the latest deferral happened."""
    messages: set[str] = field(default_factory=set)
    """The first messages that the exit has deferred for a fault of its own."""
    defers_all_mail: bool = False
    """Whether the exit has deferred enough messages for a fault of its own that it seems to take none."""
    only_domain: str = ""
    """The domain of those messages, if all were deferred at RCPT for the same one, whose server may be the cause."""

    @property
    def state(self) -> DeferralState:
        if self.defers_all_mail:
            return DeferralState.ALL_MAIL
        return DeferralState.HOST_FAULT if self.messages else DeferralState.SOME_MAIL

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
        blames_host = reading is not None and reading.about is About.HOST
        is_sure = blames_host or outcome.message in self.messages
        self._update_only_domain(outcome.domain if reading is not None and reading.stage is Stage.RCPT else "")
        if len(self.messages) < STREAK_MAX:
            self.messages.add(outcome.message)
        self.defers_all_mail |= is_sure and len(self.messages) >= STREAK_MIN

    def is_outage(self, now: float) -> bool:
        """Return True if the host may have had a fault for so long that its recovery should flush the deferred mail."""
        return self.state is not DeferralState.SOME_MAIL and now - self.since >= WAKE_AFTER_S

    def _update_only_domain(self, domain: str) -> None:
        """Remember the domain of the first deferral, and clear it at any other. Call this before adding the message."""
        if self.state is DeferralState.SOME_MAIL:
            self.only_domain = domain
        elif domain != self.only_domain:
            self.only_domain = ""
