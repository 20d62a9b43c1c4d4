"""Decides how much of a long queue is woken next, and whose mail. This module does no I/O.

An exit may close again after one message, as at a rolling quota, and all that was woken is then loaded and written back
in vain. So a wake-up begins with `GRANT` deliveries, which the lanes (`queue.fair_share`) divide among them. A lane
earns more by what becomes of its mail, as a connection does in TCP's slow start (RFC 5681 section 3.1):

    a delivery                                      further ones that its lane may wake
    leaves the queue                                `GROWTH`
    is deferred or held for a reason of its own     1
    finds its way closed again (`is_in_vain`)       0
    is deferred because of its sender               0

As many lanes that have had no turn yet are looked up, so that a wake-up also spreads over thousands of senders. The
grant is repeated every `GRANT_S`, or after a growing pause if mail has found its way closed. A wake-up thus never
depends on the fate of one delivery.

Inherited mail is woken without any sign that a host has returned, so `InheritedProgress` risks fewer attempts.
"""

from collections.abc import Iterable, Mapping, Sequence
from itertools import islice

from router.health.suspensions import WAKE_AFTER_S
from router.priority import Priority
from router.reading import About
from router.waiting import Obstacle, WaitReason
from smtp_edge.core.queue.entry import Key, QueuedDelivery
from smtp_edge.core.queue.fair_share import SUBQUEUES_COUNT, build_lane
from smtp_edge.core.queue.wait import Wait
from smtp_edge.core.queue.waking import Lane, LaneStep, LaneTurn
from smtp_edge.sinks.engine.blocked import Blocked

GRANT = 50
"""So many deliveries are woken without proof that mail leaves. Each costs a write if the exit closes again."""
INHERITED_GRANT = 10
"""The grant for inherited mail. Each delivery may cost an attempt at a host that still fails, after every start."""
GROWTH = 4
"""So many deliveries are woken for each that leaves. With fewer, a quick exit would have to wait for mail."""
GRANT_S = 1.0
CLOSED_FIRST_S = 10.0
"""The first pause between two grants while mail finds its way closed. It doubles each time."""
REPEAT_WITHIN_S = 2 * WAKE_AFTER_S
"""After this time the router has seen a fault for long enough to wake the mail when it ends."""
LANES_END = build_lane(SUBQUEUES_COUNT + 1)
START: Key = ("", 0)
CLOSED = frozenset(
    {Obstacle.NO_PATH, Obstacle.SET_ASIDE, Obstacle.SUSPENDED, Obstacle.OVER_QUOTA, Obstacle.NAMED_HOP_DOWN}
)
"""The obstacles that the mail of a lane shares, and whose end brings a new wake-up."""


def is_in_vain(before: Wait, after: Wait, answer: Blocked) -> bool:
    """Return True if a delivery that has got no next hop shows that the rest of its lane would get none either.

    Mail that waits for something else than `before` shows nothing, because its lane may hold mail with other needs.
    """
    if after.server:
        return after.server == before.server
    if answer.obstacle not in CLOSED or after.objections:
        return False
    return answer.whole_class or (after.reason is before.reason and after.named == before.named)


def is_sender_deferred(wait: Wait) -> bool:
    """Return True if a host has deferred a delivery because of its sender, and so would defer the rest of its lane."""
    return wait.reason is WaitReason.DEFERRED and wait.refusal is not None and wait.refusal.about is About.SENDER


class Progress:
    """How far one wake-up has got in the deferred mail of its class."""

    def __init__(self, now: float, first_lanes: Mapping[Priority, int], grant: int = GRANT) -> None:
        """Begin with the first grant. Lanes are looked up from `first_lanes` on, and then those before."""
        self.next_lanes = {priority: first_lanes.get(priority, 0) for priority in Priority}
        """Where a wake-up that replaces this one begins, so that short openings reach all senders in turn."""
        self.passed: set[Key] = set()
        """The deliveries that have been deferred since the wake-up began. It is no news to them."""
        self._unseen = {
            priority: [range(first, LANES_END), range(first)] for priority, first in self.next_lanes.items()
        }
        """For each priority, the numbers among which lanes have yet to be looked up."""
        self.grant = grant
        self._search_count = grant
        """How many deliveries of each priority may be woken in lanes that have yet to be looked up."""
        self._places: dict[Lane, Key] = {}
        """The last delivery that was examined in each lane that has more. The first lanes get the next grant."""
        self._credits: dict[Lane, int] = {}
        """How many deliveries each lane may wake, if any, in the order of their turns."""
        self._began_at = now
        self._granted_at = now
        self._closed_pause_s = CLOSED_FIRST_S
        self._is_closed = False
        """True if mail has found its way closed since the last grant."""

    @property
    def has_work(self) -> bool:
        """Whether lanes may be looked up or woken now."""
        return bool(self._credits or (self._search_count and self._unseen))

    @property
    def grant_at(self) -> float:
        """The monotonic time of the next grant."""
        return self._granted_at + (self._closed_pause_s if self._is_closed else GRANT_S)

    def is_over(self, retry_max_s: float) -> bool:
        """Return True if all mail has been examined, or the retry schedule reaches it sooner than the next grant."""
        is_overtaken = self._is_closed and self._closed_pause_s > retry_max_s and not self.has_work
        return is_overtaken or not (self._places or self._unseen)

    # -- what becomes of the mail --------------------------------------------------------------------------------------

    def note_left(self, delivery: QueuedDelivery) -> None:
        """Record that a delivery of the class has left the queue."""
        self._earn(delivery, GROWTH)

    def note_kept(self, delivery: QueuedDelivery, queued_at: float) -> None:
        """Record that a delivery has gone back to disk. Only the first time counts.

        One that was queued in memory before the wake-up began may have been deferred for an exit that is open now, so
        it has yet to be woken.
        """
        key = (delivery.queue_id, delivery.copy)
        if queued_at >= self._began_at and key not in self.passed:
            self.passed.add(key)
            self._earn(delivery, 1)

    def note_in_vain(self, delivery: QueuedDelivery) -> None:
        """Record that a delivery has found its way closed. Call this before `note_kept`."""
        self.passed.add((delivery.queue_id, delivery.copy))
        self._is_closed = True

    def _earn(self, delivery: QueuedDelivery, count: int) -> None:
        self._search_count += count
        lane = Lane(delivery.priority, delivery.lane)
        if lane in self._places:
            self._credits[lane] = self._credits.get(lane, 0) + count

    def grant_if_due(self, now: float) -> None:
        """Let some more mail be woken although it has not been earned, if the time for that has come."""
        if now < self.grant_at:
            return
        if self._is_closed:
            self._closed_pause_s *= 2
        self._is_closed = False
        self._granted_at = now
        self._search_count += self.grant
        lanes = list(islice(self._places, self.grant))
        for lane in lanes:
            self._places[lane] = self._places.pop(lane)
        self._divide(self.grant, lanes)

    def _divide(self, count: int, lanes: Sequence[Lane]) -> None:
        for lane in lanes:
            self._credits[lane] = self._credits.get(lane, 0) + count // len(lanes)

    # -- steps in the store --------------------------------------------------------------------------------------------

    def take_search_count(self, limit: int) -> int:
        """Return how many lanes of each priority may be looked up now, and count that as used."""
        count = min(limit, self._search_count)
        self._search_count -= count
        return count

    def list_unseen(self, priority: Priority) -> list[range]:
        """Return the numbers among which lanes have yet to be looked up, in the order of their turns."""
        return self._unseen.get(priority, [])

    def note_found(self, priority: Priority, numbers: Sequence[int], count: int) -> None:
        """Divide `count` deliveries among the lanes that a search for as many has found in `list_unseen`."""
        lanes = [Lane(priority, number) for number in numbers]
        self._places.update(dict.fromkeys(lanes, START))
        self._divide(count, lanes)
        unseen = self._unseen.pop(priority, [])
        if len(numbers) == count:
            last = numbers[-1]
            index = next(index for index, among in enumerate(unseen) if last in among)
            self._unseen[priority] = [range(last + 1, unseen[index].stop), *unseen[index + 1 :]]
            self.next_lanes[priority] = last + 1

    def list_turns(self, limit: int) -> list[LaneTurn]:
        """Return the first `limit` lanes that may wake mail."""
        return [LaneTurn(lane, count, self._places[lane]) for lane, count in islice(self._credits.items(), limit)]

    def note_steps(self, steps: Iterable[LaneStep]) -> None:
        """Record what the store has done in some turns. A lane that may wake more goes behind the others."""
        for step in steps:
            left_count = self._credits.pop(step.lane) - step.woken_count
            if step.after is None:
                del self._places[step.lane]
                continue
            self._places[step.lane] = step.after
            if left_count:
                self._credits[step.lane] = left_count


class InheritedProgress(Progress):
    """A wake-up that assumes a closed way, so that the pause between grants doubles.

    Only mail that leaves, or that is deferred for itself, earns more. No later process wakes the latter again.

    The router wakes no mail at the end of a fault that seems short, as any fault does to a new process. So a wake-up
    that has been in vain is repeated once, if mail begins to leave within `REPEAT_WITHIN_S`.
    """

    def __init__(self, now: float, first_lanes: Mapping[Priority, int], grant: int, *, has_mail_left: bool) -> None:
        super().__init__(now, first_lanes, grant)
        self._is_closed = True
        self._has_mail_left = has_mail_left

    @property
    def awaits_success(self) -> bool:
        """Whether mail has been woken in vain, and none has left yet."""
        return bool(self.passed) and not self._has_mail_left

    def is_over(self, retry_max_s: float) -> bool:
        may_repeat = not self._has_mail_left and self._granted_at < self._began_at + REPEAT_WITHIN_S
        return not may_repeat and super().is_over(retry_max_s)

    def note_left(self, delivery: QueuedDelivery) -> None:
        super().note_left(delivery)
        self._has_mail_left = True

    def grant_if_due(self, now: float) -> None:
        super().grant_if_due(now)
        self._is_closed = True
