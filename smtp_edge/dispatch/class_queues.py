"""Deliveries that wait in memory, by class and turn, and why they wait. Pure.

waiting    in the queue of its class and turn
resting    set aside: it backs off from hops, or waits for a hop that may have the message
attempted  a transaction with a next hop is under way
"""

from __future__ import annotations

import asyncio
import enum
import re
from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from itertools import islice

import msgspec

from router.decision import Hop
from smtp_edge.client.attempt import AttemptResult, DeliveryTarget
from smtp_edge.queue.entry import Claim, HistoryNote, Key


class Turn(enum.IntEnum):
    """In which order the deliveries of a class are offered free connections."""

    FIRST = 0
    RETRY = 1
    """A host has deferred it, and may do so again: other mail comes first."""
    EARLY = 2
    """It is not due: only peers may take it."""


TURNS, _FIRST = tuple(Turn), Turn.FIRST
Line = tuple[str, Turn]
"""The class and turn of a queue: its deliveries must not block others."""
DEFERRING = re.compile(r"4(?!21)\d\d ")
"""The last reply of a deferred message; 421 is about the session."""
AVOID_FIRST_S = 1.0
AVOID_MAX_S = 60.0


class WaitingDelivery(msgspec.Struct, eq=False):
    """A claimed delivery in memory."""

    claim: Claim
    since: float
    avoid: dict[str, tuple[float, float]] = msgspec.field(default_factory=dict)
    """Hop id -> (until, pause): monotonic seconds, and the pause that the next failure doubles."""
    notes: list[HistoryNote] = msgspec.field(default_factory=list)
    tries: int = 0
    refused_by: dict[str, Hop] = msgspec.field(default_factory=dict)
    """Exits that refused it since it was claimed, by id: another one is asked before it bounces."""
    failed: tuple[Hop, AttemptResult] | None = None
    """How the exchangers of its domain failed: it is deferred for this unless another relay takes it at once."""
    prefer_until: float = 0.0
    """Until then only the hop that may have the message is tried."""
    early: bool = False
    """Its next attempt is not due: only a peer may take it."""
    only: str = ""
    """The operator moves it to this hop: no other is tried, and route sinks are not asked."""
    hop: str = ""
    """Where it is being attempted; empty while it waits."""
    lost: bool = False
    """Another relay has it by now: it is not attempted again here."""
    hop_since: float = 0.0
    deferred: bool = False
    """A host has deferred it before. This and the fields below are set from the claim."""
    line: Line = ("", Turn.FIRST)
    """The queue in which it waits."""
    retry: bool = False
    """Other mail comes first."""
    key: Key = ("", 0)
    """Queue id and copy."""

    def __post_init__(self) -> None:
        delivery = self.claim.delivery
        self.key = delivery.queue_id, delivery.copy
        self.deferred = delivery.attempts > 0 and DEFERRING.match(delivery.last_reply) is not None
        turn = Turn.RETRY if self.deferred else _FIRST
        self.line = delivery.class_id, Turn.EARLY if self.early else turn
        self.retry = self.deferred and not self.early

    def come_first(self) -> None:
        """It has waited long enough for others."""
        self.line, self.retry = (self.line[0], Turn.FIRST), False

    def hop_in_doubt(self, now: float) -> str:
        """The hop that may have the message, while only that one is tried; else empty."""
        return self.claim.delivery.in_doubt_hop if now < self.prefer_until else ""

    def is_backing_off(self, now: float) -> bool:
        """True if it backs off from a hop, or waits for a hop that may have the message."""
        return now < self.prefer_until or any(now < until for until, _ in self.avoid.values())

    def ask_others(self, hop: Hop, now: float) -> None:
        """The hop refused it for an unclear reason: try another exit."""
        self.refused_by[hop.id] = hop
        self.avoid[hop.id] = (now + AVOID_MAX_S, AVOID_MAX_S)

    def back_off_from(self, hop: str, now: float) -> None:
        """The hop failed: avoid it for this delivery, for a time that doubles with each failure."""
        _, pause_s = self.avoid.get(hop, (0.0, AVOID_FIRST_S / 2))
        pause_s = min(AVOID_MAX_S, pause_s * 2)
        self.avoid[hop] = (now + pause_s, pause_s)


@dataclass(slots=True, eq=False)
class ClassQueue:
    """Waiting deliveries of one class and turn, oldest first."""

    progress_at: float
    """When an attempt was last started, or the class began to wait; monotonic seconds."""
    waiting: deque[WaitingDelivery] = field(default_factory=deque)
    resting: list[WaitingDelivery] = field(default_factory=list)
    """Deliveries set aside because they back off or wait for one hop: they must not block others."""
    task: asyncio.Task[None] | None = None
    again: bool = False
    yields: bool = False
    """It waits for its turn among retries (`retry_lanes`)."""
    last: tuple[WaitingDelivery, DeliveryTarget] | None = None
    """The delivery that emptied the queue, and its hop: the task that served the queue attempts it."""
    held_because: str = ""

    def heads(self, number: int) -> list[WaitingDelivery]:
        """The first deliveries of the queue."""
        return list(islice(self.waiting, number))

    def back_off(self, waiting: WaitingDelivery) -> None:
        """Set it aside until its back-off ends."""
        self.waiting.remove(waiting)
        self.resting.append(waiting)

    def end_rest(self, now: float, *, everybody: bool) -> None:
        """Deliveries whose back-off has ended wait again, before the others: they are the oldest."""
        resting, self.resting = self.resting, []
        for waiting in resting:
            if everybody or not waiting.is_backing_off(now):
                self.waiting.appendleft(waiting)
            else:
                self.resting.append(waiting)

    def clear_backoff(self, hops: Collection[str]) -> None:
        """These hops are up again: end the back-offs from them."""
        for waiting in (*self.waiting, *self.resting):
            for hop in hops:
                waiting.avoid.pop(hop, None)

    def take_since(self, limit: float) -> list[WaitingDelivery]:
        """Take out deliveries that have waited here since `limit` or longer, but not those set aside."""
        taken = [waiting for waiting in self.waiting if waiting.since <= limit]
        for waiting in taken:
            self.waiting.remove(waiting)
        return taken

    def take(self, unwanted: Callable[[Claim], bool]) -> list[WaitingDelivery]:
        """Take out unwanted deliveries, waiting or set aside."""
        taken = [waiting for waiting in (*self.waiting, *self.resting) if unwanted(waiting.claim)]
        for waiting in taken:
            (self.waiting if waiting in self.waiting else self.resting).remove(waiting)
        return taken


class ClassQueues:
    """The queues of each class, by turn. A queue exists while it has deliveries or is being served."""

    def __init__(self) -> None:
        self._queues: dict[Line, ClassQueue] = {}

    def __len__(self) -> int:
        return len(self._queues)

    def get(self, line: Line) -> ClassQueue | None:
        """The queue, if it exists."""
        return self._queues.get(line)

    def open(self, line: Line, now: float) -> ClassQueue:
        """The queue; it is created if necessary."""
        queue = self._queues.get(line)
        if queue is None:
            queue = self._queues[line] = ClassQueue(now)
        return queue

    def close_if_empty(self, line: Line, queue: ClassQueue) -> None:
        """The queue is no longer served: remove it if it is empty."""
        if not (queue.waiting or queue.resting) and self._queues.get(line) is queue:
            del self._queues[line]

    def all(self) -> list[tuple[Line, ClassQueue]]:
        """A copy of the current queues."""
        return list(self._queues.items())

    def of_class(self, class_id: str) -> list[tuple[Line, ClassQueue]]:
        """The queues of a class, in the order of their turns."""
        return [(line, self._queues[line]) for turn in TURNS if (line := (class_id, turn)) in self._queues]

    def in_order(self) -> list[tuple[Line, ClassQueue]]:
        """All queues by turn, those with the most deliveries first."""
        return sorted(self._queues.items(), key=lambda pair: (pair[0][1], -len(pair[1].waiting)))

    def take(self, unwanted: Callable[[Claim], bool]) -> list[WaitingDelivery]:
        """Take out unwanted deliveries of all queues."""
        taken: list[WaitingDelivery] = []
        for line, queue in self.all():
            found = queue.take(unwanted)
            if found and queue.task is None:
                self.close_if_empty(line, queue)
            taken += found
        return taken

    def take_early(self) -> list[WaitingDelivery]:
        """Take out all deliveries that are not due."""
        taken: list[WaitingDelivery] = []
        for (_, turn), queue in self.all():
            if turn is Turn.EARLY:
                taken += [*queue.waiting, *queue.resting]
                queue.waiting.clear()
                queue.resting.clear()
        return taken


@dataclass(frozen=True, slots=True)
class QueuePosition:
    """Where a delivery in memory is, and why it waits."""

    stage: str
    """`attempted`, `waiting`, `resting`."""
    reason: str
    for_s: float
    hop: str = ""
    """Where it is being attempted."""


def explain_standing(waiting: WaitingDelivery, queue: ClassQueue | None, now: float) -> QueuePosition:
    """Explains for people where a delivery is. `queue`: the queue of the delivery, if it has one."""
    if waiting.hop:
        return QueuePosition("attempted", f"under way to {waiting.hop}", now - waiting.hop_since, waiting.hop)
    since_s = now - waiting.since
    if now < waiting.prefer_until:
        doubt = waiting.claim.delivery.in_doubt_hop
        left_s = waiting.prefer_until - now
        return QueuePosition(
            "resting", f"{doubt} may have it already and is asked first, for {left_s:.0f} s more", since_s
        )
    pauses = [f"{hop} for {until - now:.0f} s" for hop, (until, _) in waiting.avoid.items() if now < until]
    if queue is None or waiting in queue.resting:
        return QueuePosition("resting", f"backs off from {', '.join(pauses)}" if pauses else "its turn comes", since_s)
    before = queue.waiting.index(waiting) if waiting in queue.waiting else 0
    behind = f", {before} before it" if before else ""
    return QueuePosition("waiting", f"{queue.held_because or 'its turn comes'}{behind}", since_s)
