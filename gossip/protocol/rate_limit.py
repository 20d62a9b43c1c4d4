"""When the next version of one of this node's records may go out. Pure.

After a quiet time a version goes out at once. Later ones wait for a hold time, which doubles while changes go on (the
back-off of RFC 8405, applied to origination). Urgent versions may pass the hold, so that small changes of a score do
not delay them: a degradation once in each `bypass_s`, a withdrawal or a return a few times in a row, each with a
separate allowance. A link that flaps is damped (`gossip.protocol.flap_damping`), not held.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from gossip.linkstate import Urgency

PASSES_IN_A_ROW = 4.0
"""Withdrawals that may pass the hold in a row, and as many returns; each pass comes back after `bypass_s`."""


@dataclass(slots=True)
class Passes:
    """A token bucket: how often the hold may be passed."""

    left: float = PASSES_IN_A_ROW
    """As of `at`."""
    at: float = 0.0

    def due(self, pass_s: float) -> float:
        """When there is a whole token, monotonic seconds."""
        return self.at + max(0.0, 1 - self.left) * pass_s

    def use(self, pass_s: float, now: float) -> None:
        """Take a token."""
        self.left, self.at = min(PASSES_IN_A_ROW, self.left + (now - self.at) / pass_s) - 1, now


@dataclass(slots=True)
class AdvertisementRate:
    """The rate limit of one kind of record."""

    first_s: float
    max_s: float
    quiet_s: float
    bypass_s: float
    hold_s: float = 0.0
    issued_at: float = float("-inf")
    degraded_at: float = float("-inf")
    """When a degradation passed the hold last."""
    withdrawals: Passes = field(default_factory=Passes)
    returns: Passes = field(default_factory=Passes)

    def due(self, urgency: Urgency, *, returned: bool = False) -> float:
        """The earliest time for a version of this urgency, monotonic seconds. `returned`: a link is back."""
        held = self.issued_at + self.hold_s
        if returned:
            held = min(held, self.returns.due(self.bypass_s))
        if urgency is Urgency.WITHDRAW:
            return min(held, self.withdrawals.due(self.bypass_s))
        if urgency is Urgency.DEGRADE:
            return min(held, self.degraded_at + self.bypass_s)
        return held

    def record_issue(self, urgency: Urgency, now: float, *, returned: bool = False) -> None:
        """A version was issued."""
        if now < self.issued_at + self.hold_s:
            self._note_bypass(urgency, now, returned=returned)
        quiet = now - self.issued_at > self.quiet_s
        self.hold_s = self.first_s if quiet or self.hold_s == 0.0 else min(self.max_s, self.hold_s * 2)
        self.issued_at = now

    def _note_bypass(self, urgency: Urgency, now: float, *, returned: bool) -> None:
        if urgency is Urgency.WITHDRAW and now >= self.withdrawals.due(self.bypass_s):
            self.withdrawals.use(self.bypass_s, now)
        elif urgency is Urgency.DEGRADE and now >= self.degraded_at + self.bypass_s:
            self.degraded_at = now
        elif returned:
            self.returns.use(self.bypass_s, now)
