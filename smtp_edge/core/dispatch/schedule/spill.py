"""Lets a long line continue on disk, so that it keeps no mail with other needs out of memory.

What a delivery needs is known only when it has been loaded. So a line that moves slowly gets a share of memory of its
own, and its deliveries no longer count against their senders (`queue.fair_share`). The senders' further mail can then
be loaded. If that mail joins the full line too, it goes back to disk under the line's number, and is loaded again as
the line advances.

None of this happens if the line's answer holds for its whole class, because then there is no mail with other needs.
"""

from smtp_edge.core.dispatch.active_set import ActiveSet
from smtp_edge.core.dispatch.class_queues import ClassQueue
from smtp_edge.core.dispatch.fetch import ClaimFetcher
from smtp_edge.core.dispatch.lines import Line, Need
from smtp_edge.core.dispatch.settle.commit import ClaimCommitter
from smtp_edge.core.dispatch.waiting_delivery import QueueKind, WaitingDelivery
from smtp_edge.core.queue.fair_share import find_line


class SpillToDisk:
    """Keeps each slow line within its share of memory."""

    def __init__(self, active: ActiveSet, fetcher: ClaimFetcher, committer: ClaimCommitter) -> None:
        self._active = active
        self._fetcher = fetcher
        self._committer = committer

    def extend_if_slow(self, queue: ClassQueue, line: Line, now: float) -> None:
        """Give a line its own share of memory if some of its mail has waited for several seconds."""
        if _may_extend(queue, line) and line.list_old(now):
            self._extend(queue, line)

    def note_joined(self, queue: ClassQueue, line: Line, waiting: WaitingDelivery) -> None:
        """Keep a line (blocked mail that waits for the same hops) within its share of memory after a delivery joins.

        If the share is full, the line's last delivery goes back to disk. That is skipped for a delivery which has just
        been loaded from this line's part on disk.
        """
        stored_line_number = find_line(waiting.lane_key[2])
        if stored_line_number and stored_line_number == line.need.number:
            if _may_extend(queue, line):  # part of the line is on disk already, as after a restart
                self._extend(queue, line)
        elif line.extends_to_disk and not line.blocked.whole_class:
            self.label(waiting, line.need)
            if not self._active.admits([waiting.lane_key]):
                self._spill_last(queue, line)

    def label(self, waiting: WaitingDelivery, need: Need) -> None:
        """Count a delivery against the share of its line from now on, in memory and on disk."""
        self._active.charge_to_line(waiting, need.number)

    def _extend(self, queue: ClassQueue, line: Line) -> None:
        """Give a slow line (mail that waits for the same hops) its own share of memory, and move the excess to disk.

        That makes room to load mail which can use other hops.
        """
        line.extends_to_disk = True
        for waiting in line.deliveries:
            self.label(waiting, line.need)
        for _ in range(len(line.deliveries) - self._active.limit() // 2):
            self._spill_last(queue, line)
        self._fetcher.note_unclaimed()

    def _spill_last(self, queue: ClassQueue, line: Line) -> None:
        """Move the last delivery of a waiting line to disk. The first stays, to notice when the line can move."""
        if len(line.deliveries) > 1:
            last = line.deliveries[-1]
            queue.remove(last)
            self._committer.give_back(last)


def _may_extend(queue: ClassQueue, line: Line) -> bool:
    """Return True if a line has yet to be extended. Retries and early mail have their own shares of memory."""
    return queue.key.kind is QueueKind.FIRST and not (line.extends_to_disk or line.blocked.whole_class)
