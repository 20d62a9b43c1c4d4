"""Shares the limited places for deliveries in memory among destination classes and senders.

The deliveries of one class and priority are a *group*, and those of one sender within a group are a *lane*. A lane gets
another place while the mean of what it has and what its group has is less than the number of free places. One busy
sender thus fills half of `queue.active_max`, two in different classes fill a third each, and no class fills more than
two thirds. Another class, or another sender in a busy class, still finds a free place. These are the dynamic thresholds
of switches with shared memory (Choudhury and Hahne, 1998).

Messages that a host has deferred are counted apart, so that they do not take the places of new mail.

Mail that is known to wait in a slow subqueue has the number of that subqueue in the upper bits of its lane. All such
lanes of one subqueue have a single share together, in which their senders still take turns.
"""

import zlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import lru_cache

from router.addresses import fold_sender
from router.priority import Priority

GroupKey = tuple[str, Priority]
"""A class id and a priority."""
LaneKey = tuple[str, Priority, int]
"""A class id, a priority, and the number that `find_lane` gives a sender."""
Counts = Mapping[GroupKey | LaneKey, int]
"""The number of deliveries in memory for each class and priority, and for each sender within them."""

SENDER_BITS = 32
SUBQUEUES_COUNT = 1 << 20
"""Subqueues have the numbers from 1 to this one. Two with the same number merely share their part of memory."""


@lru_cache(maxsize=1024)
def find_lane(sender: str, user: str = "") -> int:
    """Return the number under which the mail of an envelope sender and login takes turns with other mail."""
    return zlib.crc32(f"{user} {fold_sender(sender)}".encode("utf-8", "replace"))


def find_sender(lane: int) -> int:
    """Return a lane without the number of its subqueue."""
    return lane % (1 << SENDER_BITS)


def find_subqueue(lane: int) -> int:
    """Return the number of the subqueue to which a lane belongs, or 0 if it belongs to none."""
    return lane >> SENDER_BITS


def build_lane(subqueue: int, sender: int = 0) -> int:
    """Return the lane of a sender within a subqueue, by default the subqueue's first lane."""
    return (subqueue << SENDER_BITS) + sender


def find_share(lane: int) -> int:
    """Return the number under which a lane's share of memory is counted. That of a whole subqueue is negative."""
    return -find_subqueue(lane) or lane


@dataclass(frozen=True, slots=True)
class FairShare:
    """The free places for deliveries in memory and who has the others, from which follows who may load more."""

    free: int
    taken: Counts
    """The deliveries in memory, without retries."""
    retries: Counts = field(default_factory=dict)
    """The deliveries in memory that are retries after a host's 4yz reply."""

    def count(self, key: GroupKey | LaneKey, *, deferred: bool = False) -> int:
        """Return how many places a class or sender is charged for. Set `deferred` if it wants to load retries."""
        taken = self.taken.get(key, 0)
        return max(taken, self.retries.get(key, 0)) if deferred else taken

    def count_room(self, key: LaneKey, *, deferred: bool = False) -> int:
        """Return how many more deliveries of a lane may be loaded."""
        class_id, priority, lane = key
        in_group = self.count((class_id, priority), deferred=deferred)
        return self.count_allowed(in_group, self.count((class_id, priority, find_share(lane)), deferred=deferred))

    def count_allowed(self, in_group: int, in_lane: int, *, loaded: int = 0) -> int:
        """Return how many more deliveries a sender may load that has `in_lane` of the `in_group` places of its class.

        `loaded` is the number of free places that have been given away since this object was made.

        The result is the number of places that the rule in the module's docstring grants one after another. Each
        place raises the mean of `in_group` and `in_lane` by one and lowers the free places by one, so the sender
        gets half of the difference between the two, rounded up.
        """
        return max(0, (2 * (self.free - loaded) - in_group - in_lane + 3) // 4)
