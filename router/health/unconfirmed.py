"""Limits how often the messages are repeated that an exit has refused while it refused everything.

Such a message does not bounce, because the exit may have had a fault. But providers count refusals against an account,
so a few repeats answer for all messages that got the same reply:

    since the refusal, the exit has          the message
    accepted nothing                         waits; one such message is repeated after each of ever longer pauses
    accepted other mail                      waits while `CHECKS_COUNT` such messages are repeated
    accepted one of these messages           is repeated
    refused `CHECKS_COUNT` of them again     bounces without a repeat
"""

from __future__ import annotations

import enum
import math
from dataclasses import dataclass, field

from router.pause import Pause

CHECKS_COUNT = 3
"""How many repeats must be refused before the other refusals are believed.

With a lower value, a dead address among the mail of a real fault would more often make all that mail bounce.
"""
CHECKS_S = 5.0
"""If these repeats have settled nothing after this time, as many further messages are repeated."""
PAUSE_FIRST_S = 10.0
"""The first pause between two repeats while the exit accepts nothing. Each further pause is twice as long."""
PAUSE_MAX_S = 900.0
"""The longest such pause. With a higher value, a node without new mail notices later that a fault has ended."""


class RetryDecision(enum.Enum):
    """What happens to a doubted message whose retry is due."""

    SEND = enum.auto()
    WAIT = enum.auto()
    """The exit still accepts nothing, and another message has tested it recently."""
    AWAIT_CHECKS = enum.auto()
    """The repeats of other messages will decide in a moment."""
    BOUNCE = enum.auto()


@dataclass(slots=True, eq=False)
class UnconfirmedRefusals:
    """What is known about the refusals that one exit has given with one wording. All times are monotonic seconds."""

    pause: Pause = field(default_factory=Pause)
    checks_left: int = 0
    checks_until: float = -math.inf
    refused_again: dict[str, float] = field(default_factory=dict)
    """When the exit refused each recipient or message again, although it worked."""
    confirmed_before: float = -math.inf
    """The refusals from before this time are believed."""
    refuted_before: float = -math.inf
    """The refusals from before this time prove nothing, because the exit has accepted one of those messages."""

    def begin(self, now: float) -> None:
        """Record that the exit has begun to refuse everything."""
        self.pause = Pause(PAUSE_FIRST_S, now + PAUSE_FIRST_S)

    def decide_retry(self, refused_key: str, first_at: float, now: float, *, exit_works: bool) -> RetryDecision:
        """Decide whether to resend, keep or bounce a message that an exit refused while it was refusing everything.

        Providers count refusals, so a few retries decide for all messages with the same reply. `refused_key` is the
        refused recipient or message id. `exit_works` is True if the exit has accepted mail since the refusal at
        `first_at`.
        """
        if first_at <= self.refuted_before:
            return RetryDecision.SEND
        if first_at <= self.refused_again.get(refused_key, self.confirmed_before):
            return RetryDecision.BOUNCE
        return self._take_check(now) if exit_works else self._take_test(now)

    def confirm(self, refused_key: str, accepted_at: float) -> None:
        """Record that the exit has refused a message again, after it accepted other mail at `accepted_at`.

        After `CHECKS_COUNT` such cases, earlier refusals with the same wording are believed, and their mail bounces.
        """
        self.refused_again[refused_key] = accepted_at
        if len(self.refused_again) >= CHECKS_COUNT:
            self.confirmed_before = min(self.refused_again.values())
            self.refused_again.clear()

    def refute(self, now: float) -> None:
        """Record that the exit has accepted a message which it refused before."""
        self.refuted_before = now
        self.refused_again.clear()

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
