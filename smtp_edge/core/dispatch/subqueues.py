"""Defines the subqueues in which deliveries wait in memory. This module does no I/O.

Deliveries that need the same thing share a subqueue. If its first delivery cannot leave, neither can the others, so the
scheduler asks only about that one. Mail that needs something else is in another subqueue, and does not wait for it.
"""

import zlib
from bisect import insort
from collections import deque
from dataclasses import dataclass, field
from operator import attrgetter

from router.value import value
from smtp_edge.core.dispatch.waiting_delivery import Constraints, WaitingDelivery
from smtp_edge.core.queue.fair_share import SUBQUEUES_COUNT, find_sender
from smtp_edge.sinks.engine.blocked import Blocked

STALLED_S = 5.0
"""A subqueue has stalled if it has made no progress for this long. With more, blocked mail leaves memory later."""
_PLACE = attrgetter("round", "follows_own_mail")


@value
class Need:
    """What a delivery needs in order to leave. Within a queue, deliveries with equal needs get equal answers."""

    constraints: Constraints
    hops: tuple[str, ...] = ()
    """The sorted ids of the only hops that it may use. If there are none, it may use those of its route."""
    closed: tuple[str, ...] = ()
    """The ids of the hops that it may not use, although other mail of its route may."""
    awaits: str = ""
    """A name for what it needs before any hop can help, such as the consent of a sink."""
    size_class: int = 0
    """Its size class while narrow lines let smaller mail overtake, and otherwise 0."""

    def may_use(self, hop_id: str) -> bool:
        """Return True unless the mail is kept from a hop of its route."""
        return hop_id not in self.closed and (not self.hops or hop_id in self.hops)

    @property
    def is_usual(self) -> bool:
        """Whether the mail waits for any hop of its route, as a new message would."""
        return not any((self.hops, self.closed, self.awaits, self.constraints.in_doubt_at, self.constraints.refused_by))

    @property
    def is_urgent(self) -> bool:
        """Whether the mail waits for a hop that may have it. Unless it gets there soon, it may be delivered twice."""
        return bool(self.constraints.in_doubt_at)

    @property
    def is_backing_off(self) -> bool:
        """Whether the mail avoids a hop or waits for one that may have it. Both end soon, and its need then changes."""
        return bool(self.constraints.avoid or self.constraints.in_doubt_at)

    @property
    def number(self) -> int:
        """The number under which such mail waits on disk. It is above 0, and the same after a restart."""
        return (
            1 + (zlib.crc32(ascii((self.hops, self.closed, self.awaits)).encode()) + self.size_class) % SUBQUEUES_COUNT
        )


@dataclass(slots=True, eq=False)
class Subqueue:
    """Deliveries that need the same thing, with the reason why they wait.

    They are sorted by rounds, in each of which every sender has one delivery, so that a new sender's mail is sent after
    at most one message of each other sender (self-clocked fair queueing, Golestani, 1994). Within a round, senders
    without a backlog come first, as sparse flows do in FQ-CoDel (RFC 8290). Where a rate counts recipients, a
    transaction takes a round for each of them.
    """

    need: Need
    blocked: Blocked
    """The last answer about one of the deliveries."""
    progress_at: float
    """The monotonic time at which the subqueue last moved, or since which its first delivery has waited."""
    deliveries: deque[WaitingDelivery] = field(default_factory=deque)
    extends_to_disk: bool = False
    """True if the subqueue has a share of memory of its own, beyond which it continues on disk (`schedule.spill`)."""
    round: int = 0
    """The latest round from which a delivery was attempted."""
    _last_rounds: dict[int, int] = field(default_factory=dict)
    """The round of each sender's last delivery."""

    def add(self, new: WaitingDelivery) -> None:
        """Insert a delivery so that senders take turns: each round of the subqueue has one message of each sender."""
        deliveries = self.deliveries
        sender = find_sender(new.claim.delivery.lane)
        if len(self._last_rounds) > 2 * len(deliveries):  # most of the senders have left
            self.recount()
        current_round = max(self.round, deliveries[0].round - deliveries[0].turns) if deliveries else self.round
        last_round = self._last_rounds.get(sender, 0)
        new.round = max(current_round, last_round) + new.turns
        new.follows_own_mail = last_round > current_round
        self._last_rounds[sender] = new.round
        if not deliveries or _PLACE(deliveries[-1]) <= _PLACE(new):
            deliveries.append(new)
        else:
            insort(deliveries, new, key=_PLACE)

    def put_first(self, waiting: WaitingDelivery) -> None:
        """Put a delivery that has had its turn at the front."""
        waiting.round = 0
        self.deliveries.appendleft(waiting)

    def remove(self, waiting: WaitingDelivery) -> None:
        """Remove a delivery. If it is the last one, its sender gets back that turn (round) of fair queueing."""
        if waiting is not self.deliveries[-1]:
            self.deliveries.remove(waiting)
            return
        self.deliveries.pop()
        self._last_rounds[find_sender(waiting.claim.delivery.lane)] = waiting.round - waiting.turns

    def recount(self) -> None:
        """Find each sender's last round again, after deliveries have left out of turn."""
        self._last_rounds = {find_sender(waiting.claim.delivery.lane): waiting.round for waiting in self.deliveries}

    def has_sender_of(self, other: WaitingDelivery) -> bool:
        """Return True if the sender of another delivery may have mail in this subqueue."""
        return self._last_rounds.get(find_sender(other.claim.delivery.lane), 0) >= self.deliveries[0].round

    def has_stalled(self, now: float) -> bool:
        return now - self.progress_at >= STALLED_S

    def list_old(self, now: float) -> list[WaitingDelivery]:
        """Return the deliveries that have waited in memory for at least `STALLED_S`."""
        return [waiting for waiting in self.deliveries if now - waiting.since >= STALLED_S]
