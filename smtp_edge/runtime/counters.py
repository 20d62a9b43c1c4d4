"""Counters of a node since its start, for metrics only. Plain integers, used on one event loop."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

NAMES_MAX = 1000
"""Combinations of class and next hop that are counted by name; further ones are counted as `OTHER`."""
OTHER = "other"


@dataclass(slots=True)
class Counters:
    """Messages and deliveries by outcome."""

    accepted: int = 0
    """Messages answered 250."""
    passed: int = 0
    """Accepted messages that a next hop took before the client got its reply, so that they were never stored."""
    relayed: int = 0
    """Deliveries answered 2yz by a next hop."""
    deferred: int = 0
    """Deliveries that were deferred, once for each time."""
    failed: int = 0
    """Deliveries that were permanently refused or expired."""
    duplicates_dropped: int = 0
    """Repeated transfers that were answered without storing them again."""
    takeovers: int = 0
    """Number of dead relays whose mail this relay took over."""
    messages_taken_over: int = 0
    ownership_lost: int = 0
    """How often other relays declared this one dead while it was alive or about to return."""
    attempts: Counter[tuple[str, str, str]] = field(default_factory=Counter)
    """The number of finished delivery attempts for each class id, next hop id and outcome."""

    def record_attempt(self, class_id: str, hop: str, outcome: str, count: int) -> None:
        """Count attempts that have ended."""
        key = class_id, hop, outcome
        if len(self.attempts) >= NAMES_MAX and key not in self.attempts:
            key = OTHER, OTHER, outcome
        self.attempts[key] += count
