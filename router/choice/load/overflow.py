"""Follows the mail of each class that waits for its turn at next hops, and decides when it overflows to another tier.

A backlog is *late* if some of its mail will have waited longer than the route's `overflow_after_s`, at the pace at
which the backlog has moved since its oldest message joined it. Mail overflows only while the backlog is late. That
raises the pace, so the more expensive tier gets just enough for the last message to leave in time. A message
that is older than that may always use the next tier, wherever in the cluster it has waited.

A node lets only about a second's worth of a peer's mail wait, so that mail is never late there. The peer therefore
sends a `RoutingHint` with each transfer, which says how far its own backlog overflows.
"""

import math
from collections import deque
from dataclasses import dataclass, field

from router.choice.views.class_view import ClassView
from router.decision import RouteQuery, Source
from router.settings import BACKUP_COST

OVERFLOW_COST_MAX = BACKUP_COST - 1
"""The highest cost to which mail may overflow. Backup hosts, which cost more, take no overflow."""
SETTLE_S = 1.0
"""A tier gets this long to open its connections, before the pace counts and before a further tier joins.

With a higher value, a burst waits longer before it uses the next tier.
"""
OVERDUE_STEP_S = 0.25
"""One more tier joins for each such time by which the oldest message has already waited too long.

With a higher value, mail that is already late waits longer for the third and further tiers.
"""
STALE_S = 2.0
"""Waiting mail asks for a hop every second. A backlog that has not asked for this long has gone."""
COHORTS = 16
"""Messages that join a backlog within `allowed wait / COHORTS` count as having joined together.

A higher value makes the estimate of the wait more exact, and takes more time to compute.
"""


@dataclass(slots=True)
class Cohort:
    """Messages that have joined a backlog at about the same time."""

    joined_at: float
    departed_at_join: int
    """How many messages had left the backlog by then."""
    departed_when_done: int
    """The cohort has left when this many messages have left the backlog."""


@dataclass(slots=True)
class TrackedBacklog:
    """The backlog of one class at this node, which is taken to leave in the order in which it has come."""

    cohorts: deque[Cohort] = field(default_factory=deque)
    departed_count: int = 0
    """How many messages have left so far."""
    seen_at: float = -math.inf
    """When a message last had to wait."""
    late_since: float = math.inf
    """Since when the backlog has been late without interruption; infinite if it is not late."""
    late_at: float = -math.inf
    """When the backlog was last found to be late. Only explanations read this."""

    def note_length(self, count: int, allowed_s: float, now: float) -> None:
        """Record that `count` messages wait, each of which may wait for `allowed_s`.

        Messages that join at about the same time form one cohort, so that waits can be estimated without a record of
        each message. A cohort has left when `departed_count`, the total of departures, reaches its
        `departed_when_done`.
        """
        self.seen_at = now
        cohorts = self.cohorts
        departed_when_done = self.departed_count + count
        # The backlog shrinks without departures if mail expires, or an operator removes it.
        while len(cohorts) > 1 and cohorts[-2].departed_when_done >= departed_when_done:
            cohorts.pop()
        span_s = max(allowed_s, SETTLE_S, self.compute_age_s(now)) / COHORTS
        if cohorts and (departed_when_done <= cohorts[-1].departed_when_done or now - cohorts[-1].joined_at < span_s):
            cohorts[-1].departed_when_done = departed_when_done
        else:
            cohorts.append(Cohort(now, self.departed_count, departed_when_done))

    def note_departed(self, count: int) -> None:
        """Take `count` messages off the front of the backlog, because their attempts have begun.

        A cohort, which is a group of messages that joined together, is dropped when its last message has left.
        """
        self.departed_count += count
        while self.cohorts and self.cohorts[0].departed_when_done <= self.departed_count:
            self.cohorts.popleft()
        if not self.cohorts:
            self.late_since = math.inf

    def compute_age_s(self, now: float) -> float:
        """Return for how long the oldest message has waited."""
        return now - self.cohorts[0].joined_at if self.cohorts else 0.0

    def estimate_wait_s(self, allowed_s: float, now: float) -> float:
        """Return the longest time that a message will have waited when it leaves.

        Each cohort (messages that joined together) is assumed to move up at the rate seen since the oldest one joined.
        While the backlog is too young to show a rate, its age is returned. A longer permitted wait, `allowed_s`, needs
        a longer forecast, so the rate is then observed for longer.
        """
        age_s = self.compute_age_s(now)
        if age_s < max(SETTLE_S, math.sqrt(allowed_s) / 2):
            return age_s
        departed_count = self.departed_count + 1  # the next message may be about to leave
        mps = (departed_count - self.cohorts[0].departed_at_join) / age_s
        return max(
            now - cohort.joined_at + (cohort.departed_when_done - departed_count) / mps for cohort in self.cohorts
        )

    def count_further_tiers(self, allowed_s: float, now: float) -> int:
        """Return how many tiers beyond the cheapest one the mail needs: more the longer the backlog stays late.

        A tier is a group of exits of equal cost. The backlog is late if some message is expected to wait longer than
        `allowed_s`. This also records since when it has been late.
        """
        if self.estimate_wait_s(allowed_s, now) <= allowed_s:
            self.late_since = math.inf
            return 0
        self.late_since = min(self.late_since, now)
        self.late_at = now
        # A quick tier keeps resetting `late_since`, so the time by which the oldest message is overdue adds tiers too.
        by_lateness = (now - self.late_since) / SETTLE_S
        by_age = (self.compute_age_s(now) - allowed_s) / OVERDUE_STEP_S
        return 1 + int(max(by_lateness, by_age))


@dataclass(slots=True)
class HintedMail:
    """The waiting messages of one class that a peer has sent as overflow."""

    count: int = 0
    cost_max: int = 0
    """The cost of the most expensive tier that they may use at once."""


class OverflowDetector:
    """The backlogs of all classes at one node, and the mail that has overflowed to it from its peers."""

    def __init__(self) -> None:
        self._waiting: dict[str, TrackedBacklog] = {}
        self._hinted: dict[tuple[str, Source], HintedMail] = {}
        """The overflow of peers, by class id and source."""

    def compute_cost_max(self, query: RouteQuery, view: ClassView, now: float) -> int:
        """Return the highest cost of an exit that a message may use now instead of waiting for a cheaper one, or 0.

        The cost rises while the backlog is late, or if the previous node has allowed it. It never reaches a backup
        host.
        """
        allowed_s = view.destination.overflow_after_s
        if query.urgent or not allowed_s:
            return OVERFLOW_COST_MAX
        cost_max = min(self.get_hinted_cost_max(query), OVERFLOW_COST_MAX)
        waiting = self.find_waiting(query.class_id, now)
        tier_count = waiting.count_further_tiers(allowed_s, now) if waiting is not None else 0
        if query.age_s > allowed_s:
            tier_count = max(1, tier_count)
        if not tier_count:
            return cost_max
        further = view.list_working_tiers()[1 : 1 + tier_count]
        return max([cost_max, *(tier.cost for tier in further if not tier.is_backup)])

    def is_late(self, query: RouteQuery, view: ClassView, now: float) -> bool:
        """Return True if a message has waited for longer than it may, or if some mail of its backlog will."""
        allowed_s = SETTLE_S if query.urgent else view.destination.overflow_after_s
        waiting = self.find_waiting(query.class_id, now)
        is_backlog_late = waiting is not None and waiting.estimate_wait_s(allowed_s, now) > allowed_s
        return query.age_s >= allowed_s or (is_backlog_late and not query.urgent)

    def note_begin(self, class_id: str, source: Source, count: int) -> None:
        """Take `count` messages whose attempts begin off the backlog, and off their peer's count of overflow mail."""
        if class_id in self._waiting:
            self._waiting[class_id].note_departed(count)
        if self._hinted and (hinted := self._hinted.get((class_id, source))) is not None:
            hinted.count -= count
            if hinted.count <= 0:
                del self._hinted[class_id, source]

    # -- this node's backlogs ------------------------------------------------------------------------------------------

    def note_waiting(self, view: ClassView, count: int, now: float) -> None:
        """Record that `count` messages of a class wait for their turn at next hops that work."""
        class_id = view.destination.class_id
        waiting = self.find_waiting(class_id, now) or TrackedBacklog()
        waiting.note_length(max(1, count), view.destination.overflow_after_s, now)
        self._waiting[class_id] = waiting

    def find_waiting(self, class_id: str, now: float) -> TrackedBacklog | None:
        """Return the backlog of a class, which may just have become empty, or None if no mail has waited lately."""
        waiting = self._waiting.get(class_id)
        return waiting if waiting is not None and now - waiting.seen_at < STALE_S else None

    def compute_ages_s(self, now: float) -> dict[str, float]:
        """Return for how long the oldest message of each backlog has waited, by class id."""
        backlogs = {class_id: self.find_waiting(class_id, now) for class_id in self._waiting}
        return {class_id: waiting.compute_age_s(now) for class_id, waiting in backlogs.items() if waiting is not None}

    # -- the overflow of peers -----------------------------------------------------------------------------------------

    def note_hint(self, class_id: str, source: Source, cost_max: int) -> None:
        """Record that a peer sends a message which may use the tiers up to this cost at once."""
        hinted = self._hinted.setdefault((class_id, source), HintedMail())
        hinted.count += 1
        hinted.cost_max = cost_max

    def get_hinted_cost_max(self, query: RouteQuery) -> int:
        """Return the highest cost that the previous node has allowed a message, or 0."""
        hinted = self._hinted.get((query.class_id, query.source))
        return hinted.cost_max if hinted is not None else 0
