"""Counts of the queue's messages by destination class and state, which are kept in memory.

The backlog is needed for every message that arrives and several times a second by the router; SQL would scan the
tables. The totals are updated after each commit, on the event loop's thread, so no lock is needed. A test compares them
with SQL.
"""

import heapq
import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from types import MappingProxyType

from router.value import value
from smtp_edge.config.own_classes import EVENTS_CLASS
from smtp_edge.core.queue.entry import ClassBacklog, DeliveryState, QueueSummary
from smtp_edge.core.queue.sql.schema.large_rows import count_large_bytes
from smtp_edge.core.queue.sql.schema.rows import CORRUPT, FINAL_STATES, from_us
from smtp_edge.envelope import MailData

SECOND_US = 1_000_000
BACKLOG_STATES = frozenset({DeliveryState.QUEUED.value, DeliveryState.CLAIMED.value, DeliveryState.DEFERRED.value})
"""The states of undelivered mail that needs no operator to be delivered."""
MOVING_STATES = frozenset({DeliveryState.QUEUED.value, DeliveryState.CLAIMED.value})
"""The states of mail that can be delivered now, which is the backlog that routing considers.

Deferred mail must not influence routes, nor make a node with many greylisted messages look full.
"""
MOVED = "moved"
"""What the deliveries of a message that is now in another queue count as, in place of their states (see `moved.py`)."""


@value
class TotalsChange:
    """A change of `count` deliveries in a class from the state `before` to the state `after`.

    `before` is empty for new deliveries, and `after` for deleted ones.
    """

    class_id: str
    received_us: int
    before: str
    after: str
    count: int = 1


@dataclass(slots=True)
class TotalsChanges:
    """The amounts by which one write to the queue changes its counts in memory, and the spool files that it affects."""

    deliveries: list[TotalsChange] = field(default_factory=list)
    entries: int = 0
    """Change of the number of unfinished entries."""
    finished: int = 0
    """Change of the number of finished entries."""
    bytes_stored: int = 0
    large_bytes: int = 0
    """Change of the size of the mail data in large rows (`large_rows.py`)."""
    spooled: list[str] = field(default_factory=list)
    """Spool files that new entries name."""
    unlinked: list[str] = field(default_factory=list)
    """Spool files that no entry names any more; they are removed after the commit."""
    joined: list[tuple[int, int]] = field(default_factory=list)
    """The time of each new entry with events into which others were joined, and the number of those."""

    def add(self, class_id: str, received_us: int, before: str, after: str) -> None:
        """Record the new state of one delivery."""
        self.deliveries.append(TotalsChange(class_id, received_us, before, after))

    def add_relayed(self, count: int) -> None:
        """Record messages that were relayed without being stored. They are in no backlog, so they need no class."""
        self.deliveries.append(TotalsChange("", 0, "", DeliveryState.RELAYED.value, count))
        self.finished += count

    def add_entry(self, data: MailData) -> None:
        """Record a new entry with its mail data."""
        self.entries += 1
        self.bytes_stored += data.size_bytes
        self.large_bytes += count_large_bytes(data.size_bytes, is_spooled=data.path is not None)
        if data.path is not None:
            self.spooled.append(data.path.name)

    def finish_entry(self, size_bytes: int, spool: str | None) -> None:
        """Record that an entry is finished, and its mail data deleted."""
        self.entries -= 1
        self.finished += 1
        self.bytes_stored -= size_bytes
        self.large_bytes -= count_large_bytes(size_bytes, is_spooled=spool is not None)
        if spool is not None:
            self.unlinked.append(spool)


class OldestTime:
    """A collection of arrival times, in whole seconds, that can quickly return the oldest one.

    It keeps a count for each second and a heap with lazy removal, so its size depends on the number of different
    seconds and not on the number of messages.
    """

    __slots__ = ("_counts", "_heap")

    def __init__(self) -> None:
        self._counts: dict[int, int] = {}
        self._heap: list[int] = []

    def add(self, second: int, count: int) -> None:
        """Add `count` items with the timestamp `second`. A negative `count` removes items."""
        if second not in self._counts:
            self._counts[second] = 0
            heapq.heappush(self._heap, second)
        self._counts[second] += count

    def oldest(self) -> int | None:
        """Return the earliest second that has a positive count, or None."""
        while self._heap and self._counts[self._heap[0]] <= 0:
            del self._counts[heapq.heappop(self._heap)]
        return self._heap[0] if self._heap else None


class Totals:
    """The running counts of the queue's deliveries by destination class and state, and of its messages and bytes."""

    def __init__(self) -> None:
        self.entries = 0
        """The number of unfinished entries with mail."""
        self.event_entries = 0
        """The number of unfinished entries with delivery events. They must not count towards `queue.entries_max`.

        A joined entry counts as those that it has replaced, unless it was stored before the rows were last counted.
        """
        self._joined: Counter[int] = Counter()
        self.finished = 0
        """The number of finished entries whose history is still stored."""
        self._early: list[TotalsChanges] | None = []
        """The changes that were committed while the rows were being counted; None once that count is done."""
        self._bytes_stored = 0
        self._large_bytes = 0
        self._states: Counter[str] = Counter()
        self._event_states: Counter[str] = Counter()
        self._backlog: Counter[str] = Counter()
        self._deferred: Counter[str] = Counter()
        self._moving: dict[str, int] = {}
        self.moving: Mapping[str, int] = MappingProxyType(self._moving)
        """A live view of the number of deliveries in each class that can be sent now: queued or claimed."""
        self._ages = defaultdict[str, OldestTime](OldestTime)

    def restart(self, passing: Mapping[str, int]) -> None:
        """Reset the totals before the rows are counted again. Pass the result of that count to `begin`.

        `passing` has the number of cut-through messages in each class. They are not stored, so the count would miss
        them.
        """
        self.entries = 0
        self.event_entries = 0
        self.finished = 0
        self._bytes_stored = 0
        self._large_bytes = 0
        for counts in (self._states, self._event_states, self._backlog, self._deferred, self._ages, self._moving):
            counts.clear()
        self._joined.clear()
        self._moving.update(passing)
        self._early = []

    def begin(self, base: TotalsChanges) -> None:
        """Set the totals to `base`, a count of all rows, plus the changes that were committed during the count.

        Does nothing if the totals have already been set from another count.
        """
        if self._early is None:
            return
        early = self._early
        self._early = None
        self.apply([base, *early])

    def apply(self, changes: Iterable[TotalsChanges]) -> None:
        """Apply the changes of a commit. Changes that come before `begin` are saved until it is called."""
        if self._early is not None:
            self._early += changes
            return
        touched: set[str] = set()
        for change in changes:
            self.entries += change.entries
            self.finished += change.finished
            self._bytes_stored += change.bytes_stored
            self._large_bytes += change.large_bytes
            for received_us, count in change.joined:
                self._joined[received_us] += count
                self.event_entries += count
            for delivery in change.deliveries:
                if delivery.before:
                    self._count(delivery, delivery.before, -delivery.count)
                if delivery.after:
                    self._count(delivery, delivery.after, delivery.count)
                touched.add(delivery.class_id)
        for class_id in touched:
            self._forget_empty(class_id)

    def note_passing(self, class_id: str, count: int) -> None:
        """Count messages that are attempted without being stored, since the router needs to know them."""
        if left := self._moving.get(class_id, 0) + count:
            self._moving[class_id] = left
        else:
            del self._moving[class_id]

    @property
    def queued(self) -> int:
        """The number of queued deliveries.

        It is 1 until the rows are counted, so that the dispatcher looks for mail.
        """
        return self._states[DeliveryState.QUEUED.value] if self._early is None else 1

    @property
    def large_bytes(self) -> float:
        """The size of the mail data in large rows. It is infinite until the rows are counted, so that none is added."""
        return self._large_bytes if self._early is None else math.inf

    def backlogs(self) -> dict[str, int]:
        """Return the number of undelivered deliveries in each class, without held ones."""
        return dict(self._backlog)

    def count_unfinished(self, *, only_mail: bool) -> dict[DeliveryState, int]:
        """Return the number of deliveries in each state that is not final. `only_mail` leaves out delivery events."""
        counts = self._states - self._event_states if only_mail else self._states
        return {state: counts[state.value] for state in DeliveryState if not state.final}

    def summary(self) -> QueueSummary:
        """Return all totals. The time of the oldest delivery is rounded down to a second."""
        return QueueSummary(
            classes=tuple(self._class_backlog(class_id) for class_id in sorted(self._backlog)),
            held=self._states[DeliveryState.HELD.value],
            relayed=self._states[DeliveryState.RELAYED.value],
            failed=self._states[DeliveryState.FAILED.value],
            expired=self._states[DeliveryState.EXPIRED.value],
            corrupt=self._states[CORRUPT],
            bytes_stored=self._bytes_stored,
            moved=self._states[MOVED],
        )

    def _class_backlog(self, class_id: str) -> ClassBacklog:
        oldest = self._ages[class_id].oldest()
        oldest_at = None if oldest is None else from_us(oldest * SECOND_US)
        return ClassBacklog(class_id, self._backlog[class_id], self._deferred[class_id], oldest_at)

    def _count(self, change: TotalsChange, state: str, count: int) -> None:
        """Add `count` deliveries of a change's class to the totals of one state. A negative `count` removes them."""
        class_id = change.class_id
        if class_id == EVENTS_CLASS:  # such an entry has exactly one delivery
            if not change.after or change.after in FINAL_STATES:
                self.event_entries -= self._joined.pop(change.received_us, 0)
            if state in FINAL_STATES:
                return
            self.entries -= count
            self.event_entries += count
            self._event_states[state] += count
        self._states[state] += count
        if state not in BACKLOG_STATES:
            return
        self._backlog[class_id] += count
        if state not in MOVING_STATES:
            self._deferred[class_id] += count
        elif moving := self._moving.get(class_id, 0) + count:
            self._moving[class_id] = moving
        else:
            self._moving.pop(class_id, None)
        self._ages[class_id].add(change.received_us // SECOND_US, count)

    def _forget_empty(self, class_id: str) -> None:
        """Drop classes without backlog: every domain of direct delivery is one, and they would accumulate."""
        if self._backlog[class_id] <= 0:
            del self._backlog[class_id]
            self._ages.pop(class_id, None)
            self._deferred.pop(class_id, None)
