"""Holds the deliveries that wait in memory for a next hop, in one queue for each `QueueKey`. It does no I/O.

A delivery in memory is in one of five stages:

    waiting     in its queue, in which the senders take turns
    asking      set aside, because a `route` sink is slow to answer a question about it
    resting     set aside, because it backs off from hops, or waits for a hop that may have the message
    in line     set aside, because the hops that a sink has named for it are busy
    attempted   in no queue, because a transaction with a next hop is under way
"""

from __future__ import annotations

import heapq
import itertools
from bisect import bisect_right
from collections import defaultdict, deque
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from operator import attrgetter

from router.priority import Priority
from smtp_edge.core.dispatch.blocked import NOT_BLOCKED, Blocked
from smtp_edge.core.dispatch.waiting_delivery import Line, QueueKey, QueueKind, WaitingDelivery
from smtp_edge.core.queue.entry import Claim
from smtp_edge.sinks.api import RouteRequest
from smtp_edge.sinks.engine.chain import RouteAnswers, SinkChain

STALLED_S = 5.0
"""A queue has stalled if it has started no attempt for this long. With more, blocked mail leaves memory later."""
_ROUND = attrgetter("round")
Precedence = tuple[QueueKind, Priority, int]
"""The key by which the queues are sorted for their turns at a next hop. The lowest is served first."""


@dataclass(slots=True, eq=False)
class RouteQuestion:
    """A request to the `route` sinks (plugins) to choose the next hop of one delivery."""

    queue: ClassQueue
    waiting: WaitingDelivery
    request: RouteRequest
    sinks: SinkChain
    asked_at: float
    answers: RouteAnswers = field(default_factory=dict)
    """What each sink has answered so far."""
    is_late: bool = False
    """True if the sinks were too slow, so that the scheduler has gone on with other mail."""


@dataclass(slots=True, eq=False)
class ClassQueue:
    """The deliveries in memory that have the same `QueueKey` and wait for a next hop.

    They are sorted by rounds, in each of which every sender has one delivery, so that a new sender's mail is sent after
    at most one message of each other sender (self-clocked fair queueing, Golestani, 1994). Use `add` and `put_first`.
    """

    key: QueueKey
    progress_at: float
    """The monotonic time at which an attempt from this queue was last started, or at which the queue was created."""
    waiting: deque[WaitingDelivery] = field(default_factory=deque)
    resting: list[WaitingDelivery] = field(default_factory=list)
    """Deliveries that are set aside until their back-off ends or a certain hop is back, so that others can pass."""
    lines: dict[Line, deque[WaitingDelivery]] = field(default_factory=dict)
    """The deliveries that wait for their turn at named hops. Each line is sorted by rounds, and none is empty."""
    asking: dict[WaitingDelivery, RouteQuestion] = field(default_factory=dict)
    """Deliveries set aside until a slow route sink has answered, each with its open question."""
    blocked: Blocked = NOT_BLOCKED
    """The last answer for which a delivery of this queue has had to wait."""
    scanning: bool = False
    """True while the scheduler is choosing next hops for this queue, which includes waiting for a route sink."""
    changed: bool = False
    """True if the queue was to be served during a scan, which must then begin again at the front."""
    paused: bool = False
    """True while this queue of retries is not served, in favour of other mail (see `RetryTurns`)."""
    served: int = 0
    """A number that is higher the more recently the queue has started an attempt, or was created."""
    stepped_back: bool = False
    """True if the queue's current turn follows those of all other queues, because its priority had used its part."""
    round: int = 0
    """The latest round from which a delivery was attempted."""
    _last_rounds: dict[int, int] = field(default_factory=dict)
    """The round of each sender's last delivery, by the sender's lane."""

    @property
    def precedence(self) -> Precedence:
        """The key by which queues are sorted for their turns: by kind, by priority, and the longest unserved first."""
        return self.key.kind, self.key.priority, self.served

    @property
    def has_waited(self) -> bool:
        """Whether any delivery of this queue has had to wait."""
        return self.blocked is not NOT_BLOCKED

    def has_stalled(self, now: float) -> bool:
        """Return True if the queue has started no attempt for `STALLED_S`."""
        return now - self.progress_at >= STALLED_S

    def add(self, new: WaitingDelivery) -> None:
        """Insert a delivery at the end of the first future round in which its sender has none."""
        waiting = self.waiting
        lane = new.claim.delivery.lane
        count = len(waiting) + sum(map(len, self.lines.values())) if self.lines else len(waiting)
        if len(self._last_rounds) > 2 * count:  # most of the senders have left
            self._recount()
        last_round = max(self.round, waiting[0].round - 1 if waiting else 0, self._last_rounds.get(lane, 0))
        new.round = last_round + 1
        self._last_rounds[lane] = new.round
        if not waiting or waiting[-1].round <= new.round:
            waiting.append(new)
        else:
            waiting.insert(bisect_right(waiting, new.round, key=_ROUND), new)

    def put_first(self, waiting: WaitingDelivery) -> None:
        """Put a delivery that has had its turn at the front."""
        waiting.round = min(self.round, self.waiting[0].round) if self.waiting else self.round
        self.waiting.appendleft(waiting)

    def _recount(self) -> None:
        """Find each sender's last round again, after deliveries have left the queue."""
        by_round = heapq.merge(self.waiting, *self.lines.values(), key=_ROUND) if self.lines else self.waiting
        self._last_rounds = {waiting.claim.delivery.lane: waiting.round for waiting in by_round}

    def set_aside(self, waiting: WaitingDelivery) -> None:
        """Let a delivery rest that cannot be sent now, so that it does not block those behind it."""
        self.waiting.remove(waiting)
        self.resting.append(waiting)

    def join_line(self, waiting: WaitingDelivery) -> None:
        """Let a delivery rest until its turn at its named hops. One that was first in line stays first."""
        self.waiting.remove(waiting)
        hop_ids = waiting.name_line()
        line = self.lines.setdefault(hop_ids, deque())
        line.insert(0 if waiting.line else bisect_right(line, waiting.round, key=_ROUND), waiting)
        waiting.line = hop_ids

    def call_next(self, line: Line) -> None:
        """Move the first delivery of a line, if it has any, back to the front of the queue."""
        if line in self.lines:
            first = self.lines[line][0]
            self._remove_from_line(first)
            self.put_first(first)

    def _remove_from_line(self, waiting: WaitingDelivery) -> None:
        self.lines[waiting.line].remove(waiting)
        if not self.lines[waiting.line]:
            del self.lines[waiting.line]

    def _list_all(self) -> list[WaitingDelivery]:
        return [*self.waiting, *self.resting, *self.asking, *itertools.chain(*self.lines.values())]

    def leave_line(self, waiting: WaitingDelivery) -> None:
        """Record that a delivery no longer stands in line, and let the next one have its turn."""
        line = waiting.line
        waiting.line = ()
        self.call_next(line)
        self.changed = True

    def end_rest(self, now: float, *, everybody: bool) -> None:
        """Move the deliveries that were set aside back to the front of the queue, if their back-off has ended.

        With `everybody`, move those that still back off too.
        """
        resting = self.resting
        self.resting = []
        for waiting in resting:
            if everybody or not waiting.is_backing_off(now):
                self.put_first(waiting)
            else:
                self.resting.append(waiting)

    def end_wait_for(self, peer: str) -> None:
        """Move the deliveries that were set aside for a peer that may have them back to the front of the queue."""
        for waiting in [waiting for waiting in self.resting if waiting.claim.delivery.in_doubt_hop == peer]:
            self.resting.remove(waiting)
            self.put_first(waiting)

    def end_back_offs(self, hops: Collection[str]) -> None:
        """Let all deliveries in this queue use the given hops again at once. Call it when those hops are up again."""
        for waiting in self._list_all():
            waiting.passed = ()
            for hop in hops:
                waiting.back_offs.pop(hop, None)

    def take_stalled(self, now: float) -> list[WaitingDelivery]:
        """Remove and return the deliveries that have waited in the queue for at least `STALLED_S`."""
        taken = [waiting for waiting in self.waiting if waiting.since <= now - STALLED_S]
        for waiting in taken:
            self.waiting.remove(waiting)
        self._recount()
        return taken

    def take(self, unwanted: Callable[[Claim], bool]) -> list[WaitingDelivery]:
        """Remove and return the `unwanted` deliveries, including those that are set aside."""
        taken = [waiting for waiting in self._list_all() if unwanted(waiting.claim)]
        for waiting in taken:
            if waiting in self.asking:
                del self.asking[waiting]
            elif waiting in self.waiting:
                self.waiting.remove(waiting)
            elif waiting.line:
                self._remove_from_line(waiting)
            else:
                self.resting.remove(waiting)
        self._recount()
        return taken


class ClassQueues:
    """The queues in memory, one for each `QueueKey`. A queue exists while it has deliveries or is served."""

    def __init__(self) -> None:
        self._queues: dict[QueueKey, ClassQueue] = {}
        self._by_class: defaultdict[str, dict[QueueKey, ClassQueue]] = defaultdict(dict)
        self._numbers = itertools.count()
        self._counts = dict.fromkeys(Priority, 0)
        """The number of queues of each priority."""

    def __len__(self) -> int:
        return len(self._queues)

    def get(self, key: QueueKey) -> ClassQueue | None:
        return self._queues.get(key)

    def open(self, key: QueueKey, now: float) -> ClassQueue:
        """Return the queue with this key, and create it if necessary."""
        queue = self._queues.get(key)
        if queue is None:
            queue = ClassQueue(key, now, served=next(self._numbers))
            self._queues[key] = queue
            self._by_class[key.class_id][key] = queue
            self._counts[key.priority] += 1
        return queue

    def note_start(self, queue: ClassQueue, now: float) -> None:
        """Record that a queue has started an attempt, which puts it behind the other queues of its priority."""
        queue.progress_at = now
        queue.served = next(self._numbers)

    def has_other_priority(self, queue: ClassQueue) -> bool:
        """Return True if mail of another priority than that of `queue` is waiting."""
        return self._counts[queue.key.priority] < len(self._queues)

    def close_if_empty(self, queue: ClassQueue) -> None:
        """Remove a queue if it is empty and not being scanned."""
        in_use = queue.scanning or any((queue.waiting, queue.resting, queue.lines, queue.asking))
        key = queue.key
        if in_use or self._queues.get(key) is not queue:
            return
        del self._queues[key]
        del self._by_class[key.class_id][key]
        if not self._by_class[key.class_id]:
            del self._by_class[key.class_id]
        self._counts[key.priority] -= 1

    def all(self) -> list[ClassQueue]:
        """Return the current queues in a new list."""
        return list(self._queues.values())

    def of_class(self, class_id: str) -> list[ClassQueue]:
        """Return the queues of one destination class in a new list."""
        return list(self._by_class.get(class_id, {}).values())

    def take(self, unwanted: Callable[[Claim], bool]) -> list[WaitingDelivery]:
        """Remove and return the `unwanted` deliveries of all queues."""
        taken: list[WaitingDelivery] = []
        for queue in self.all():
            taken += queue.take(unwanted)
            self.close_if_empty(queue)
        return taken

    def take_early(self) -> list[WaitingDelivery]:
        """Remove and return all deliveries whose retry time has not come yet."""
        early = [queue for queue in self.all() if queue.key.kind is QueueKind.EARLY]
        return [waiting for queue in early for waiting in queue.take(lambda _: True)]
