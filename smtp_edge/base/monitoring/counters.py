"""Counts the messages and deliveries of a node since its start, for its metrics.

The counters are plain integers without locks, so use them only on the event loop.
"""

from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, field

NAMES_MAX = 1000
"""Most combinations of destination class, next hop and outcome that are counted separately.

In further ones, and when a domain is forgotten, `OTHER` takes the place of the domain.
"""
OTHER = "other"


@dataclass(slots=True)
class Counters:
    """The numbers of messages that a node has accepted, relayed, deferred or failed to deliver since its start."""

    accepted: int = 0
    """The number of messages that this node accepted with 250."""
    passed: int = 0
    """Accepted messages that a next hop took before the client got its reply, so that they were never stored."""
    relayed: int = 0
    """The number of deliveries that a next hop accepted."""
    deferred: int = 0
    """Deliveries that were deferred, once for each time."""
    failed: int = 0
    """Deliveries that were permanently refused or expired."""
    duplicates_dropped: int = 0
    """The number of messages that another node sent a second time, and that were acknowledged but not stored again."""
    takeovers: int = 0
    """Number of dead nodes whose mail this node took over."""
    messages_taken_over: int = 0
    ownership_lost: int = 0
    """How often other nodes declared this one dead while it was alive or about to return."""
    above_limit: Counter[str] = field(default_factory=Counter)
    """Messages and recipients whose sender was above a limit, by what was done: `defer`, `refuse` or `hold`."""
    held_above_limit: int = 0
    """The number of deliveries that are held now because their sender was above a limit."""
    senders_stopped: int = 0
    """The number of senders that are stopped now."""
    reports: Counter[tuple[str, str]] = field(default_factory=Counter)
    """Later bounces and complaints, by the name of their webhook and by what has happened to them."""
    webhook_requests: Counter[tuple[str, str]] = field(default_factory=Counter)
    """The requests to webhooks, by the name of the webhook and their result."""
    attempts: Counter[tuple[str, str, str]] = field(default_factory=Counter)
    """The number of finished delivery attempts for each class id, next hop id and outcome."""

    def record_attempt(self, class_id: str, hop: str, outcome: str, count: int) -> None:
        """Add `count` finished delivery attempts to the counter for this destination class, next hop and outcome."""
        key = class_id, hop, outcome
        if len(self.attempts) >= NAMES_MAX and key not in self.attempts:
            key = _hide_domain(class_id), _hide_domain(hop), outcome
        self.attempts[key] += count

    def forget_domains(self, ids: Collection[str]) -> None:
        """Move the attempts for these domains, given as `mx:DOMAIN`, to the name `OTHER`."""
        for class_id, hop, outcome in list(self.attempts):
            if class_id in ids or hop in ids:
                count = self.attempts.pop((class_id, hop, outcome))
                self.attempts[_hide_domain(class_id), _hide_domain(hop), outcome] += count


def _hide_domain(name: str) -> str:
    return OTHER if name.startswith("mx:") else name
