"""The deliveries in memory, their number by class, and how long each in-doubt transfer waits for its hop.

This state may be lost at any time: the store still holds every delivery.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from smtp_edge.dispatch.class_queues import WaitingDelivery
from smtp_edge.queue.entry import Claim, Key
from smtp_edge.queue.fair_share import FairShare


class ActiveSet:
    """At most `limit` deliveries, apart from those that must be taken over at once."""

    def __init__(self, limit: Callable[[], int]) -> None:
        self.limit = limit
        self._held: dict[Key, WaitingDelivery] = {}
        self._taken: dict[str, int] = {}
        """Class id -> number of its deliveries, without retries."""
        self._retries: dict[str, int] = {}
        """The same for messages that a host has deferred."""
        self._doubts: dict[Key, float] = {}
        """Until when only the hop that may have the message is tried; also valid while the delivery is back on disk."""

    def __len__(self) -> int:
        return len(self._held)

    def __iter__(self) -> Iterator[WaitingDelivery]:
        return iter(self._held.values())

    def find(self, key: Key) -> WaitingDelivery | None:
        """The delivery, if it is in memory."""
        return self._held.get(key)

    def enter(self, waiting: WaitingDelivery) -> None:
        """Add a delivery."""
        class_id, counts = waiting.claim.delivery.class_id, self._retries if waiting.deferred else self._taken
        self._held[waiting.key] = waiting
        counts[class_id] = counts.get(class_id, 0) + 1

    def leave(self, waiting: WaitingDelivery) -> None:
        """Remove a delivery, if it is in memory."""
        if self._held.pop(waiting.key, None) is not None:
            class_id, counts = waiting.claim.delivery.class_id, self._retries if waiting.deferred else self._taken
            counts[class_id] -= 1
            if not counts[class_id]:
                del counts[class_id]

    def doubt(self, key: Key, until: float) -> float:
        """Until when only the hop that may have the message is tried; the first value also holds for later claims."""
        return self._doubts.setdefault(key, until)

    def forget_doubts(self, keys: Iterable[Key]) -> None:
        """Forget the waits of deliveries that have ended, or that no longer wait."""
        for key in keys:
            self._doubts.pop(key, None)

    @property
    def free(self) -> int:
        """How many more deliveries may be added; negative if more than `limit` were taken over."""
        return self.limit() - len(self._held)

    def admits(self, class_ids: Iterable[str]) -> bool:
        """True if one more delivery of each class may be added, as `FairShare` divides the places."""
        free = self.limit() - len(self._held)
        for class_id in class_ids:
            if self._taken.get(class_id, 0) >= free:
                return False
        return free > 0

    def shares(self) -> FairShare:
        """How the free places are shared among classes."""
        return FairShare(self.free, self._taken, self._retries)

    def count(self, class_id: str) -> int:
        """Number of deliveries of a class."""
        return self._taken.get(class_id, 0) + self._retries.get(class_id, 0)

    def early_free(self) -> int:
        """How many more deliveries that are not due may be added: half of the places is for due mail."""
        return self.limit() // 2 - sum(waiting.early for waiting in self._held.values())

    def holds(self, unwanted: Callable[[Claim], bool]) -> bool:
        """True if an unwanted delivery is in memory, waiting or under way."""
        return any(unwanted(waiting.claim) for waiting in self._held.values())
