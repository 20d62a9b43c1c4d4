"""The deliveries in memory, their number by class, and how long each in-doubt transfer waits for its hop.

This state may be lost at any time: the store still holds every delivery.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from smtp_edge.dispatch.class_queues import WaitingDelivery
from smtp_edge.queue.entry import Claim, Key
from smtp_edge.queue.fair_share import FairShare


class ActiveSet:
    """All deliveries in memory, waiting or under way. `limit` bounds new claims; `enter` never refuses."""

    def __init__(self, limit: Callable[[], int]) -> None:
        self.limit = limit
        self._held: dict[Key, WaitingDelivery] = {}
        self._taken: dict[str, int] = {}
        """Number of deliveries by class, not counting retries."""
        self._retries: dict[str, int] = {}
        """Number of deliveries by class that a host has deferred before."""
        self._doubts: dict[Key, float] = {}
        """The times of `doubt`. They are kept while a delivery is back on disk."""

    def __len__(self) -> int:
        return len(self._held)

    def __iter__(self) -> Iterator[WaitingDelivery]:
        return iter(self._held.values())

    def find(self, key: Key) -> WaitingDelivery | None:
        """Return the delivery with this key, or None if it is not in memory."""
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
        """Return the time until which a delivery is offered only to the hop that may already have it.

        The first call for a delivery sets that time to `until`. Later claims of the delivery do not extend it.
        """
        return self._doubts.setdefault(key, until)

    def forget_doubts(self, keys: Iterable[Key]) -> None:
        """Forget the times that `doubt` has recorded for these deliveries."""
        for key in keys:
            self._doubts.pop(key, None)

    @property
    def free(self) -> int:
        """How many more deliveries may be added; negative if more than `limit` were taken over."""
        return self.limit() - len(self._held)

    def admits(self, class_ids: Iterable[str]) -> bool:
        """Return True if one more delivery of each class may be added under the rule of `FairShare`."""
        free = self.limit() - len(self._held)
        for class_id in class_ids:
            if self._taken.get(class_id, 0) >= free:
                return False
        return free > 0

    def shares(self) -> FairShare:
        """Return how the free places are shared among the classes."""
        return FairShare(self.free, self._taken, self._retries)

    def count(self, class_id: str) -> int:
        """Return the number of deliveries of a class."""
        return self._taken.get(class_id, 0) + self._retries.get(class_id, 0)

    def early_free(self) -> int:
        """Return how many more deliveries that are not due may be added. Half of the places are kept for due mail."""
        return self.limit() // 2 - sum(waiting.early for waiting in self._held.values())

    def holds(self, unwanted: Callable[[Claim], bool]) -> bool:
        """Return True if an `unwanted` delivery is in memory."""
        return any(unwanted(waiting.claim) for waiting in self._held.values())
