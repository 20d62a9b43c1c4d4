"""Follows the mail of each class that waits in line for next hops, and decides when it overflows. It does no I/O.

A line is *late* if some of its mail will have waited longer than the route's `overflow_after_s`, at the pace at which
the line has moved since its oldest message joined it. Mail overflows to the next tier only while the line is late. That
raises the pace, so the dearer tier gets just enough for the last message to leave in time.

A relay lets only about a second's worth of a neighbour's mail wait, so that line is never late. The neighbour therefore
says with each transfer whether its own line is.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, field

from router.choice.class_view import ClassView
from router.choice.flow import Neighbour
from router.decision import RouteQuery
from router.settings import BACKUP_COST

SETTLE_S = 1.0
"""A tier gets this long to open its connections, before the pace of the line counts and before a further tier helps."""
OVERDUE_STEP_S = 0.25
"""One more tier helps for each such time by which the oldest message has already waited too long."""
STALE_S = 2.0
"""Waiting mail asks for a hop every second. A line that has not asked for this long has gone."""
GROUPS = 16
"""Messages that join a line within this fraction of the time that they may wait count as having joined together."""


@dataclass(slots=True)
class Group:
    """Messages that have joined a line together."""

    joined_at: float
    left_before: int
    """How many messages had left the line by then."""
    last: int
    """The group is through when this many messages have left the line."""


@dataclass(slots=True)
class Line:
    """The waiting mail of one class at this relay, taken to leave in the order in which it has come."""

    groups: deque[Group] = field(default_factory=deque)
    left: int = 0
    seen_at: float = -math.inf
    late_since: float = math.inf
    late_at: float = -math.inf
    """When the line was last found to be late."""

    def note_length(self, count: int, allowed_s: float, now: float) -> None:
        """Record that `count` messages wait, each of which may wait for `allowed_s`."""
        groups, last, self.seen_at = self.groups, self.left + count, now
        while len(groups) > 1 and groups[-2].last >= last:  # mail has left in another way, such as by an order
            groups.pop()
        span_s = max(allowed_s, SETTLE_S, self.find_age_s(now)) / GROUPS
        if groups and (last <= groups[-1].last or now - groups[-1].joined_at < span_s):
            groups[-1].last = last
        else:
            groups.append(Group(now, self.left, last))

    def note_left(self, count: int) -> None:
        """Record that attempts have begun for `count` messages."""
        self.left += count
        while self.groups and self.groups[0].last <= self.left:
            self.groups.popleft()
        if not self.groups:
            self.late_since = math.inf

    def find_age_s(self, now: float) -> float:
        """Return for how long the oldest message has waited."""
        return now - self.groups[0].joined_at if self.groups else 0.0

    def find_wait_s(self, allowed_s: float, now: float) -> float:
        """Return the longest time that a message will have waited when it leaves.

        The longer mail may wait, the further ahead this looks, and the longer it first watches the pace.
        """
        if (age_s := self.find_age_s(now)) < max(SETTLE_S, math.sqrt(allowed_s) / 2):
            return age_s
        mps = (self.left - self.groups[0].left_before + 1) / age_s  # the next message may be about to leave
        return max(now - group.joined_at + (group.last - self.left - 1) / mps for group in self.groups)

    def count_further_tiers(self, allowed_s: float, now: float) -> int:
        """Return how many tiers beyond the cheapest one the mail needs: more the longer the line stays late."""
        if self.find_wait_s(allowed_s, now) <= allowed_s:
            self.late_since = math.inf
            return 0
        self.late_since, self.late_at = min(self.late_since, now), now
        # A quick tier ends the lateness again and again, so mail that has in fact waited too long needs no such proof.
        return 1 + int(max((now - self.late_since) / SETTLE_S, (self.find_age_s(now) - allowed_s) / OVERDUE_STEP_S))


class Lines:
    """The lines of all classes at one relay, and the mail that has overflowed to it from its neighbours."""

    def __init__(self) -> None:
        self._lines: dict[str, Line] = {}
        self._overflowed: dict[tuple[str, Neighbour], tuple[int, int]] = {}
        """For a class and a neighbour: how many waiting messages have come as overflow, and the cost they may have."""

    def get(self, class_id: str, now: float) -> Line | None:
        """Return the line of a class, which may just have become empty, or None if no mail has waited lately."""
        line = self._lines.get(class_id)
        return line if line is not None and now - line.seen_at < STALE_S else None

    def find_ages_s(self, now: float) -> dict[str, float]:
        """Return for how long the oldest message in each line has waited, by class id."""
        return {name: line.find_age_s(now) for name in self._lines if (line := self.get(name, now)) is not None}

    def note_waiting(self, view: ClassView, count: int, now: float) -> None:
        """Record that `count` messages of a class wait for their turn at next hops that work."""
        class_id = view.wanted.class_id
        line = self._lines[class_id] = self.get(class_id, now) or Line()
        line.note_length(max(1, count), view.wanted.overflow_after_s, now)

    def note_overflowed(self, class_id: str, source: Neighbour, cost_max: int) -> None:
        """Record that a neighbour sends a message which may use the tiers up to this cost at once."""
        count, _ = self._overflowed.get((class_id, source), (0, 0))
        self._overflowed[class_id, source] = count + 1, cost_max

    def note_behind(self, query: RouteQuery, waiting: int) -> None:
        """Let all `waiting` messages of a neighbour overflow if one of them may, because the others are older."""
        key = query.class_id, (query.trace[-1], query.urgent)
        if (found := self._overflowed.get(key)) is not None:
            self._overflowed[key] = max(found[0], waiting), found[1]

    def note_begin(self, class_id: str, source: Neighbour, count: int) -> None:
        """Record that attempts begin for `count` messages from a neighbour, or from this relay's clients."""
        if class_id in self._lines:
            self._lines[class_id].note_left(count)
        if self._overflowed and (found := self._overflowed.pop((class_id, source), None)) and found[0] > count:
            self._overflowed[class_id, source] = found[0] - count, found[1]

    def find_told_cost(self, query: RouteQuery) -> int:
        """Return the highest cost that the previous relay has allowed a message, or 0."""
        source = query.trace[-1] if query.trace else "", query.urgent
        return self._overflowed.get((query.class_id, source), (0, 0))[1]

    def find_cost_max(self, query: RouteQuery, view: ClassView, now: float) -> int:
        """Return the cost of the dearest tier to which a message may overflow now, or 0. It is never a backup's."""
        if query.urgent or not view.wanted.overflow_after_s:
            return BACKUP_COST - 1
        line = self.get(query.class_id, now)
        further = line.count_further_tiers(view.wanted.overflow_after_s, now) if line is not None else 0
        costs = [tier.cost for tier in view.list_working()[1 : 1 + further] if not tier.is_backup] if further else []
        return max([min(self.find_told_cost(query), BACKUP_COST - 1), *costs])
