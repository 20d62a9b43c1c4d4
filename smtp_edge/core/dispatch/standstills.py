"""Tells `smtpmesh health` since when the due mail of a class has made no progress. This module does no I/O.

A subqueue in memory knows that itself. The mail of a stalled subqueue goes to disk and comes back in a new subqueue, so
the time is remembered here meanwhile.
"""

import math
from collections.abc import Iterable
from typing import NamedTuple

from router.waiting import WaitReason
from smtp_edge.core.dispatch.subqueues import Subqueue
from smtp_edge.core.queue.entry import QueuedDelivery

AT_LIMIT = (WaitReason.OVER_RATE, WaitReason.OVER_QUOTA)
"""Mail that waits for these reasons moves as a limit allows, however long the pauses are."""


class Standstill(NamedTuple):
    """Some mail has made no progress since a monotonic time."""

    since: float
    reason: str
    forgotten_at: float = math.inf


class Standstills:
    """The standstills of the subqueues that were moved to disk, by class id and cause."""

    def __init__(self) -> None:
        self._on_disk: dict[str, dict[WaitReason, Standstill]] = {}

    def note_parked(self, class_id: str, subqueue: Subqueue, until: float) -> None:
        """Remember since when a subqueue of blocked mail has not moved, so `health` can tell while the mail is on disk.

        The record lapses at `until`. Mail that only waits for a rate or quota is not stuck, and is left out.
        """
        cause = subqueue.blocked.cause
        if cause not in AT_LIMIT:
            by_cause = self._on_disk.setdefault(class_id, {})
            since = by_cause[cause].since if cause in by_cause else subqueue.progress_at
            by_cause[cause] = Standstill(since, subqueue.blocked.reason, until)

    def note_start(self, delivery: QueuedDelivery) -> None:
        """End the standstill for which a delivery was on disk, because its attempt has started."""
        if delivery.class_id in self._on_disk:
            self._on_disk[delivery.class_id].pop(delivery.wait.reason, None)

    def forget_old(self, now: float) -> None:
        """Drop the expired records of stuck mail on disk. Mail that was still stuck would have renewed them."""
        kept = {
            class_id: {cause: item for cause, item in by_cause.items() if now < item.forgotten_at}
            for class_id, by_cause in self._on_disk.items()
        }
        self._on_disk = {class_id: by_cause for class_id, by_cause in kept.items() if by_cause}

    def find_longest(self, class_id: str, subqueues: Iterable[Subqueue]) -> Standstill | None:
        """Return the longest standstill of a class that has these subqueues in memory, or None if there is none."""
        unlimited = [subqueue for subqueue in subqueues if subqueue.blocked.cause not in AT_LIMIT]
        in_memory = [Standstill(subqueue.progress_at, subqueue.blocked.reason) for subqueue in unlimited]
        return min([*in_memory, *self._on_disk.get(class_id, {}).values()], default=None)
