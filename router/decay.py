"""Provides the exponential decay with which the router's averages and counts forget the past."""

from dataclasses import dataclass
from math import exp, inf


def decay(elapsed_s: float, tau_s: float) -> float:
    """Return the weight that a measurement keeps after `elapsed_s`: 1 at first, and 0.37 after each `tau_s`.

    A negative time counts as 0.
    """
    return exp(-elapsed_s / tau_s) if elapsed_s > 0 else 1.0


@dataclass(slots=True)
class MovingRate:
    """A moving average of an amount per second, with the time constant `tau_s`."""

    tau_s: float
    updated_at: float = -inf
    _per_s: float = 0.0

    def add(self, amount: float, now: float) -> None:
        self._per_s = self.read(now) + amount / self.tau_s
        self.updated_at = now

    def read(self, now: float) -> float:
        """Return the amount per second at the time `now`."""
        return self._per_s * decay(now - self.updated_at, self.tau_s)
