"""How many signatures one peer may have verified, and for how long a forger is quarantined. Pure."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True)
class VerifyBudget:
    """A token bucket. `rate` tokens per second, at most `burst` of them."""

    rate: float
    burst: float
    tokens: float
    at: float

    @classmethod
    def full(cls, rate: float, burst: float, now: float) -> VerifyBudget:
        """A full bucket."""
        return cls(rate, burst, burst, now)

    def take(self, now: float) -> bool:
        """True if one more is allowed."""
        self.tokens = min(self.burst, self.tokens + max(0.0, now - self.at) * self.rate)
        self.at = now
        if self.tokens < 1.0:
            return False
        self.tokens -= 1.0
        return True


@dataclass(slots=True)
class PeerQuarantine:
    """The quarantine of one peer: each one is twice as long as the last."""

    first_s: float
    max_s: float
    length_s: float = 0.0
    until: float = float("-inf")

    def begin(self, now: float) -> float:
        """Begin a quarantine. Returns its length, seconds."""
        self.length_s = min(self.max_s, self.length_s * 2) if self.length_s else self.first_s
        self.until = now + self.length_s
        return self.length_s
