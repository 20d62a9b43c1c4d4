"""Lets a long subqueue continue on disk, so that it keeps no mail with other needs out of memory.

What a delivery needs is known only when it has been loaded. So a subqueue that moves slowly gets a share of memory of
its own, and its deliveries no longer count against their senders (`queue.fair_share`). The senders' further mail can
then be loaded. If that mail joins the full subqueue too, it goes back to disk under the subqueue's number, and is
loaded again as the subqueue advances.

None of this happens if the subqueue's answer holds for its whole class, because then there is no mail with other needs.
"""

from smtp_edge.core.dispatch.active_set import ActiveSet
from smtp_edge.core.dispatch.class_queues import ClassQueue
from smtp_edge.core.dispatch.fetch import ClaimFetcher
from smtp_edge.core.dispatch.settle.commit import ClaimCommitter
from smtp_edge.core.dispatch.subqueues import Need, Subqueue
from smtp_edge.core.dispatch.waiting_delivery import QueueKind, WaitingDelivery
from smtp_edge.core.queue.fair_share import find_subqueue


class SpillToDisk:
    """Keeps each slow subqueue within its share of memory."""

    def __init__(self, active: ActiveSet, fetcher: ClaimFetcher, committer: ClaimCommitter) -> None:
        self._active = active
        self._fetcher = fetcher
        self._committer = committer

    def extend_if_slow(self, queue: ClassQueue, subqueue: Subqueue, now: float) -> None:
        """Give a subqueue its own share of memory if some of its mail has waited for several seconds."""
        if _may_extend(queue, subqueue) and subqueue.list_old(now):
            self._extend(queue, subqueue)

    def note_joined(self, queue: ClassQueue, subqueue: Subqueue, waiting: WaitingDelivery) -> None:
        """Keep a subqueue within its share of memory after a delivery joins.

        If the share is full, the subqueue's last delivery goes back to disk. That is skipped for a delivery which has
        just been loaded from this subqueue's part on disk.
        """
        stored_subqueue_number = find_subqueue(waiting.lane_key[2])
        if stored_subqueue_number and stored_subqueue_number == subqueue.need.number:
            if _may_extend(queue, subqueue):  # part of the subqueue is on disk already, as after a restart
                self._extend(queue, subqueue)
        elif subqueue.extends_to_disk and not subqueue.blocked.whole_class:
            self.label(waiting, subqueue.need)
            if not self._active.admits([waiting.lane_key]):
                self._spill_last(queue, subqueue)

    def label(self, waiting: WaitingDelivery, need: Need) -> None:
        """Count a delivery against the share of its subqueue from now on, in memory and on disk."""
        self._active.charge_to_subqueue(waiting, need.number)

    def _extend(self, queue: ClassQueue, subqueue: Subqueue) -> None:
        """Give a slow subqueue its own share of memory, and move the excess to disk.

        That makes room to load mail which can use other hops.
        """
        subqueue.extends_to_disk = True
        for waiting in subqueue.deliveries:
            self.label(waiting, subqueue.need)
        for _ in range(len(subqueue.deliveries) - self._active.limit() // 2):
            self._spill_last(queue, subqueue)
        self._fetcher.note_unclaimed()

    def _spill_last(self, queue: ClassQueue, subqueue: Subqueue) -> None:
        """Move the last delivery of a waiting subqueue to disk. The first stays, to notice when the mail can move."""
        if len(subqueue.deliveries) > 1:
            last = subqueue.deliveries[-1]
            queue.remove(last)
            self._committer.give_back(last)


def _may_extend(queue: ClassQueue, subqueue: Subqueue) -> bool:
    """Return True if a subqueue has yet to be extended. Retries and early mail have their own shares of memory."""
    return queue.key.kind is QueueKind.FIRST and not (subqueue.extends_to_disk or subqueue.blocked.whole_class)
