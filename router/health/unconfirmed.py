"""Limits the retries of messages that an exit has refused with 5yz while it was refusing all mail.

Such a refusal is *unconfirmed*: the exit may have had a fault, so the message does not bounce. But providers count
refusals against an account, so a few retries decide for all messages whose replies matched the same pattern:

    state       since the refusal, the exit has           the message
    UNTESTED    accepted nothing                          waits; one message is retried after each of growing pauses
    CHECKING    accepted other mail                       waits while `CHECKS_COUNT` of these messages are retried
    REFUTED     accepted one of these messages            is retried
    CONFIRMED   refused `CHECKS_COUNT` of them again      bounces without a retry
"""

import enum
import math
from dataclasses import dataclass, field

from router.pause import Pause

CHECKS_COUNT = 3
"""How many retries must be refused to confirm the refusals of all other messages.

With a lower value, a dead address among the mail of a real fault would more often make all that mail bounce.
"""
CHECKS_S = 5.0
"""If those retries have decided nothing after this time, `CHECKS_COUNT` more are allowed. Otherwise all would wait."""
PAUSE_FIRST_S = 10.0
"""The first pause between two retries while the exit accepts nothing. Each further pause is twice as long."""
PAUSE_MAX_S = 900.0
"""The longest such pause. With a higher value, a node without new mail notices later that a fault has ended."""


class RetryDecision(enum.Enum):
    """What happens to a message with an unconfirmed refusal when its retry is due."""

    SEND = enum.auto()
    WAIT = enum.auto()
    """The exit still accepts nothing, and another message has tested it recently."""
    AWAIT_CHECKS = enum.auto()
    """The retries of other messages will decide in a moment."""
    BOUNCE = enum.auto()


class Confirmation(enum.Enum):
    """What is known about one unconfirmed refusal. The table above describes the states."""

    UNTESTED = enum.auto()
    CHECKING = enum.auto()
    REFUTED = enum.auto()
    CONFIRMED = enum.auto()


@dataclass(slots=True, eq=False)
class UnconfirmedRefusals:
    """The refusals of one exit whose replies matched one pattern. All times are monotonic seconds."""

    pause: Pause = field(default_factory=Pause)
    checks_left: int = 0
    checks_until: float = -math.inf
    refused_again: dict[str, float] = field(default_factory=dict)
    """For each recipient or message that was refused again, the time of the exit's last acceptance before that."""
    confirmed_before: float = -math.inf
    """The refusals from before this time are confirmed."""
    refuted_before: float = -math.inf
    """The refusals from before this time prove nothing, because the exit has accepted one of those messages."""

    def begin(self, now: float) -> None:
        """Record that the exit has begun to refuse everything."""
        self.pause = Pause(PAUSE_FIRST_S, now + PAUSE_FIRST_S)

    def decide_retry(self, refused_key: str, first_refused_at: float, now: float, *, exit_works: bool) -> RetryDecision:
        """Decide whether to resend, keep or bounce a message. SEND uses up one of the allowed retries.

        `refused_key` is the refused recipient or message id. `exit_works` is True if the exit has accepted mail since
        it first refused the message, at `first_refused_at`.
        """
        match self._get_state(refused_key, first_refused_at, exit_works=exit_works):
            case Confirmation.REFUTED:
                return RetryDecision.SEND
            case Confirmation.CONFIRMED:
                return RetryDecision.BOUNCE
            case Confirmation.CHECKING:
                return self._take_check(now)
            case Confirmation.UNTESTED:
                return self._take_test(now)

    def confirm(self, refused_key: str, accepted_at: float) -> None:
        """Record that the exit has refused a message again, after it accepted other mail at `accepted_at`.

        After `CHECKS_COUNT` such cases, earlier refusals with the same pattern are confirmed, and their mail bounces.
        """
        self.refused_again[refused_key] = accepted_at
        if len(self.refused_again) >= CHECKS_COUNT:
            self.confirmed_before = min(self.refused_again.values())
            self.refused_again.clear()

    def refute(self, now: float) -> None:
        """Record that the exit has accepted a message which it refused before."""
        self.refuted_before = now
        self.refused_again.clear()

    def _get_state(self, refused_key: str, first_refused_at: float, *, exit_works: bool) -> Confirmation:
        if first_refused_at <= self.refuted_before:
            return Confirmation.REFUTED
        # A message that was itself refused again does not have to wait for `CHECKS_COUNT` others.
        confirmed_before = self.refused_again.get(refused_key, self.confirmed_before)
        if first_refused_at <= confirmed_before:
            return Confirmation.CONFIRMED
        return Confirmation.CHECKING if exit_works else Confirmation.UNTESTED

    def _take_check(self, now: float) -> RetryDecision:
        """Let a refused message be resent to check its refusal, unless `CHECKS_COUNT` others have just been resent."""
        if now >= self.checks_until:
            self.checks_left = CHECKS_COUNT
            self.checks_until = now + CHECKS_S
        if not self.checks_left:
            return RetryDecision.AWAIT_CHECKS
        self.checks_left -= 1
        return RetryDecision.SEND

    def _take_test(self, now: float) -> RetryDecision:
        """Let one refused message test an exit that accepts nothing, after pauses that double."""
        if not self.pause.is_over(now):
            return RetryDecision.WAIT
        self.pause.double(now, PAUSE_FIRST_S, PAUSE_MAX_S)
        return RetryDecision.SEND
