"""Applies the lifetimes that routes set for their mail. It does no I/O.

At the end of the queue's lifetime, mail gets a last attempt. At the end of a route's lifetime it gets none, because
such mail does harm when it is late. The routes in use decide, so a reload also applies to waiting mail, and a transfer
needs to pass on only the age.
"""

from collections.abc import Iterable
from datetime import datetime, timedelta

from router.policy import RouteTable, Submission
from smtp_edge.config.own_classes import OWN_CLASSES
from smtp_edge.core.queue.entry import QueuedDelivery, QueueEntry
from smtp_edge.envelope import Recipient


class RouteLifetimes:
    """The lifetimes of the routes in one table. `default_s` is that of the queue."""

    def __init__(self, table: RouteTable, hostname: str, default_s: float) -> None:
        self._table = table
        self._hostname = hostname.lower()
        self._default_s = default_s
        self.has_any = any(rule.lifetime_s for rule in table.rules)
        """False if no route has a lifetime. Code that runs for each message then saves the calls."""

    def find(self, recipients: Iterable[Recipient], submission: Submission) -> timedelta | None:
        """Return the longest lifetime of mail to these recipients, or None if that is the lifetime of the queue."""
        rules = (self._table.find_rule(item.domain or self._hostname, submission, item.address) for item in recipients)
        lifetimes_s = [rule.lifetime_s if rule is not None else None for rule in rules]
        longest_s = max(lifetimes_s, key=lambda lifetime_s: lifetime_s or self._default_s, default=None)
        return timedelta(seconds=longest_s) if longest_s else None

    def find_deadline(self, entry: QueueEntry, delivery: QueuedDelivery) -> datetime | None:
        """Return the time after which a delivery must not be attempted, or None if its route sets no lifetime."""
        if not self.has_any or entry.has_events or delivery.class_id in OWN_CLASSES:
            return None
        lifetime = self.find(delivery.recipients, entry.submission)
        return entry.received_at + lifetime if lifetime else None
