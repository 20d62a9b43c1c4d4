"""Counts the deliveries that are in memory, and decides whether more may be loaded. It does no I/O."""

from collections.abc import Callable, Iterable, Iterator, Sequence

from router.priority import Priority
from smtp_edge.core.dispatch.waiting_delivery import WaitingDelivery
from smtp_edge.core.queue.entry import Key
from smtp_edge.core.queue.fair_share import (
    FairShare,
    GroupKey,
    LaneKey,
    build_lane,
    find_sender,
    find_share,
    find_subqueue,
)

UNRECORDED_MAX = 300
"""No transaction of stored mail begins while this many recipients have a message, and the queue does not say so yet.

A crash sends them the message again. With a lower value, a slow disk costs more throughput.
"""


class ActiveSet:
    """All deliveries in memory, whether waiting or being attempted.

    `limit` returns how many there should be at most. Callers check it before they load more; `enter` does not.
    """

    def __init__(self, limit: Callable[[], int], on_recorded: Callable[[], None] = lambda: None) -> None:
        """Start empty. `on_recorded` is called when `awaits_commit` has become False."""
        self._on_recorded = on_recorded
        self._unrecorded: dict[WaitingDelivery, int] = {}
        """The number of recipients of each delivery that has been sent, and whose outcome is not stored yet."""
        self._unrecorded_count = 0
        self.limit = limit
        self._deliveries: dict[Key, WaitingDelivery] = {}
        self._taken: dict[GroupKey | LaneKey, int] = {}
        """The number of deliveries in memory by class and priority, and by sender within them, without retries."""
        self._retries: dict[GroupKey | LaneKey, int] = {}
        """The number of retries of deferred mail in memory, with the same keys as `_taken`."""
        self._doubts: dict[Key, float] = {}
        """For each delivery whose reply was lost, the time until which it is offered only to the same hop.

        An item stays while its delivery is back on disk.
        """

    def __len__(self) -> int:
        return len(self._deliveries)

    def __iter__(self) -> Iterator[WaitingDelivery]:
        return iter(self._deliveries.values())

    def find(self, key: Key) -> WaitingDelivery | None:
        return self._deliveries.get(key)

    def enter(self, waiting: WaitingDelivery) -> None:
        """Add a delivery. It replaces one with the same key, whose claim is void although its attempt still runs."""
        if waiting.key in self._deliveries:
            self.leave(self._deliveries[waiting.key])
        self._deliveries[waiting.key] = waiting
        self._count(waiting, 1)

    def leave(self, waiting: WaitingDelivery) -> None:
        """Remove a delivery, if it is in memory."""
        if self._deliveries.get(waiting.key) is waiting:
            del self._deliveries[waiting.key]
            self._count(waiting, -1)
            was_waiting = self.awaits_commit
            self._unrecorded_count -= self._unrecorded.pop(waiting, 0)
            if was_waiting and not self.awaits_commit:
                self._on_recorded()

    def note_sent(self, waiting: WaitingDelivery, count: int) -> None:
        """Record that a hop has accepted `count` recipients of a stored delivery. They count until it leaves memory."""
        if self._deliveries.get(waiting.key) is waiting:
            self._unrecorded[waiting] = count
            self._unrecorded_count += count

    @property
    def awaits_commit(self) -> bool:
        """Whether stored mail must wait until earlier outcomes have been recorded."""
        return self._unrecorded_count >= UNRECORDED_MAX

    def charge_to_subqueue(self, waiting: WaitingDelivery, subqueue: int) -> None:
        """Count a delivery's place in memory against its subqueue, the group of mail that waits for the same hops.

        Blocked mail then does not use up the share of memory that its sender's other mail needs.
        """
        if self._deliveries.get(waiting.key) is waiting:
            class_id, priority, lane = waiting.lane_key
            self._count(waiting, -1)
            waiting.lane_key = (class_id, priority, build_lane(subqueue, find_sender(lane)))
            self._count(waiting, 1)

    def _count(self, waiting: WaitingDelivery, change: int) -> None:
        """Add `change` to the counts by which places in memory are shared fairly.

        A delivery counts for its sender (lane), for its class and priority, and for any subqueue of blocked mail it is
        in.
        """
        counts = self._retries if waiting.deferred else self._taken
        class_id, priority, lane = waiting.lane_key
        keys: list[GroupKey | LaneKey] = [waiting.lane_key, (class_id, priority)]
        if find_subqueue(lane):
            keys.append((class_id, priority, find_share(lane)))
        for key in keys:
            counts[key] = counts.get(key, 0) + change
            if not counts[key]:
                del counts[key]

    def doubt(self, key: Key, until: float) -> float:
        """Return the time until which a delivery is offered only to the hop that may already have it.

        The first call for a delivery sets that time to `until`. Later claims of the delivery do not extend it.
        """
        return self._doubts.setdefault(key, until)

    def forget_doubts(self, keys: Iterable[Key]) -> None:
        """Forget until when these deliveries had to wait for the hop whose reply was lost."""
        for key in keys:
            self._doubts.pop(key, None)

    @property
    def free(self) -> int:
        """How many more deliveries may be added; negative if more than `limit` were taken over."""
        return self.limit() - len(self._deliveries)

    def admits(self, lanes: Sequence[LaneKey]) -> bool:
        """Return True if the deliveries of a message fit into memory without exceeding their senders' fair shares.

        `lanes` has the class, priority and sender of each delivery. A sender may take another place while the mean of
        its own places and those of its class is less than the number of free places.
        """
        free = self.free
        if len(lanes) > free and len(lanes) > 1:  # a message for thousands of domains is loaded bit by bit
            return False
        if len(self._deliveries) < free:  # memory is less than half full, so every sender meets that rule
            return True
        return free > 0 and all(map(self.shares().count_room, lanes))

    def shares(self) -> FairShare:
        """Return an object that divides the free room in memory fairly among the classes and senders."""
        return FairShare(self.free, self._taken, self._retries)

    def count(self, class_id: str) -> int:
        """Return the number of deliveries of a class."""
        return sum(counts.get((class_id, item), 0) for item in Priority for counts in (self._taken, self._retries))

    def early_free(self) -> int:
        """Return how many more deliveries that are not due may be added. Half of the places are kept for due mail."""
        return self.limit() // 2 - sum(waiting.peers_only for waiting in self._deliveries.values())
