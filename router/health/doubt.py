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


class Repeat(enum.Enum):
    """What happens to a doubted message whose retry is due."""

    SEND = enum.auto()
    WAIT = enum.auto()
    """The exit still accepts nothing, and another message has tested it recently."""
    AWAIT_CHECKS = enum.auto()
    """The repeats of other messages will decide in a moment."""
    BOUNCE = enum.auto()


@dataclass(slots=True, eq=False)
class Doubt:
    """What is known about the refusals that one exit has given with one wording. All times are monotonic seconds."""

    pause: Pause = field(default_factory=Pause)
    checks_left: int = 0
    checks_until: float = -math.inf
    confirmed_at: dict[str, float] = field(default_factory=dict)
    """When the exit refused each recipient or message again, although it worked."""
    believed_until: float = -math.inf
    """The refusals from before this time are believed."""
    refuted_until: float = -math.inf
    """The refusals from before this time prove nothing, because the exit has accepted one of those messages."""

    def begin(self, now: float) -> None:
        """Record that the exit has begun to refuse everything."""
        self.pause = Pause(PAUSE_FIRST_S, now + PAUSE_FIRST_S)

    def take_turn(self, subject: str, first_at: float, now: float, *, exit_works: bool) -> Repeat:
        """Decide whether to resend, keep or bounce a message that an exit refused while it was refusing everything.

        Providers count refusals, so a few retries decide for all messages with the same reply. `subject` is the refused
        recipient or message id. `exit_works` is True if the exit has accepted mail since the refusal at `first_at`.
        """
        if first_at <= self.refuted_until:
            return Repeat.SEND
        if first_at <= self.confirmed_at.get(subject, self.believed_until):
            return Repeat.BOUNCE
        return self._take_check(now) if exit_works else self._take_test(now)

    def confirm(self, subject: str, accepted_at: float) -> None:
        """Record that the exit has refused a message again, after it accepted other mail at `accepted_at`.

        After `CHECKS_COUNT` such cases, earlier refusals with the same wording are believed, and their mail bounces.
        """
        self.confirmed_at[subject] = accepted_at
        if len(self.confirmed_at) >= CHECKS_COUNT:
            self.believed_until = min(self.confirmed_at.values())
            self.confirmed_at.clear()

    def refute(self, now: float) -> None:
        """Record that the exit has accepted a message which it refused before."""
        self.refuted_until = now
        self.confirmed_at.clear()

    def _take_check(self, now: float) -> Repeat:
        """Let a refused message be resent to check its refusal, unless `CHECKS_COUNT` others have just been resent."""
        if now >= self.checks_until:
            self.checks_left = CHECKS_COUNT
            self.checks_until = now + CHECKS_S
        if not self.checks_left:
            return Repeat.AWAIT_CHECKS
        self.checks_left -= 1
        return Repeat.SEND

    def _take_test(self, now: float) -> Repeat:
        """Let one refused message test an exit that accepts nothing, after pauses that double."""
        if not self.pause.is_over(now):
            return Repeat.WAIT
        self.pause.double(now, PAUSE_FIRST_S, PAUSE_MAX_S)
        return Repeat.SEND
