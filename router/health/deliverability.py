"""Holds what canaries and providers' reports say about the mail that smart hosts have accepted.

SMTP replies show none of this, so the node passes it in. `router.choice.demotion` ranks the affected hosts lower.
"""

import enum
from collections.abc import Mapping
from dataclasses import dataclass, field

from router.decision import Hop


class Punctuality(enum.StrEnum):
    """How the canaries of a smart host arrive."""

    PUNCTUAL = enum.auto()
    LATE = enum.auto()
    """Several were overdue while those of another host were punctual."""
    DOUBTFUL = enum.auto()
    """None has arrived in time lately, but that may be the fault of the mailbox."""


@dataclass(frozen=True, slots=True)
class CanaryResult:
    """What the canaries of one smart host show."""

    hop: Hop
    punctuality: Punctuality
    arrival_s: float | None = None
    """How long the newest canary that has arrived took, or None if none has."""


@dataclass(slots=True)
class Deliverability:
    """What one node knows about whether the smart hosts deliver the mail that they accept."""

    canary_results: Mapping[Hop, CanaryResult] = field(default_factory=dict)
    late: frozenset[Hop] = frozenset()
    blocklisted: frozenset[Hop] = frozenset()
    """The hosts whose sending addresses are on a blocklist."""

    def set_canary_results(self, canary_results: tuple[CanaryResult, ...]) -> bool:
        """Replace the results, and return True if the punctuality of any host has changed."""
        before = {hop: result.punctuality for hop, result in self.canary_results.items()}
        self.canary_results = {result.hop: result for result in canary_results}
        self.late = frozenset(result.hop for result in canary_results if result.punctuality is Punctuality.LATE)
        return before != {result.hop: result.punctuality for result in canary_results}

    def get_punctuality(self, hop: Hop) -> Punctuality | None:
        """Return None for a hop that gets no canaries."""
        return self.canary_results[hop].punctuality if hop in self.canary_results else None

    def get_arrival_s(self, hop: Hop) -> float | None:
        return self.canary_results[hop].arrival_s if hop in self.canary_results else None
