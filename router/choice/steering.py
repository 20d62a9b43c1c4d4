"""Lets a harmful smart host yield to better ones, and gives a poor host the little mail that shows its recovery.

`router.links.scores` says which hosts these are. A host that yields still gets its promised share, the mail that is
late, and the mail that has no better way out. It never yields to a backup, unless it is one.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

from router.choice import gate, ways
from router.choice.bars import Bar
from router.choice.case import Case
from router.choice.class_view import ClassView
from router.choice.tier import Tier
from router.decision import Hop
from router.health.suspensions import Suspensions
from router.links.measured_link import MeasuredLink
from router.links.scores import Scores
from router.value import value

PASSED_COUNT = 24
"""A poor host is tested after this many messages have passed it by. With more, its recovery is seen later."""
URGENT_PASSED_COUNT = 2 * PASSED_COUNT
"""Urgent mail is the test only after this many, so that other mail goes first."""
BETTER_FACTOR = 3.0
"""A host does clearly better than another if that harms this many times as much of its mail."""


@value
class Yielding:
    """A harmful host, and the cheapest one that takes its mail."""

    hop: Hop
    harm_share: float
    better: Hop
    costs_more: bool

    def __str__(self) -> str:
        return f"doubles or hangs {self.harm_share:.0%} of its mail, and yields to {self.better.name}"


@dataclass(slots=True)
class Steering:
    """Applies the scores of one node's smart hosts to single messages."""

    scores: Scores
    suspensions: Suspensions
    harm_outweighs_cost: bool
    _passed_counts: dict[Hop, int] = field(default_factory=dict)
    """How many messages have taken other hops since each poor host last got one."""

    def apply(self, case: Case) -> None:
        """Note the hosts that a message should test, and keep it from the others that yield."""
        if not case.is_free:
            return
        if self.scores.poor:
            case.tested = tuple(link.hop for link in case.view.exits if self._is_test_due(case, link))
        for yielding in list(self.list_yielding(case)):
            if yielding.hop not in case.tested:
                case.add_bar(yielding.hop, Bar(gate.YIELDS, str(yielding)))

    def list_yielding(self, case: Case) -> Iterator[Yielding]:
        """Yield the harmful hosts of a message for which it has a better one that works."""
        for tier in case.view.tiers:
            for hop in sorted(tier.hops & self.scores.harmful):
                if (yielding := self._find_better(case, hop, tier)) is not None:
                    yield yielding

    def note_begin(self, view: ClassView, chosen: Hop, count: int) -> None:
        """Record that `count` messages of a class take the hop `chosen`."""
        for link in view.exits:
            if link.hop in self.scores.poor:
                self._passed_counts[link.hop] = self._passed_counts.get(link.hop, 0) + count
        self._passed_counts.pop(chosen, None)

    def _find_better(self, case: Case, hop: Hop, tier: Tier) -> Yielding | None:
        """Return the cheapest host to which the harmful host `hop` of a tier yields a message, or None."""
        shares = self.scores.harm_shares
        for other in case.view.tiers:
            costs_more = other.cost > tier.cost
            may_cost_more = self.harm_outweighs_cost and other.is_backup == tier.is_backup
            if costs_more and not may_cost_more:
                break
            for way in ways.list_ways(case, tiers=[other]):
                is_better = BETTER_FACTOR * shares.get(way.exit, 0.0) < shares[hop]
                if is_better and way.exit in other.hops and way.works():
                    return Yielding(hop, shares[hop], way.exit, costs_more)
        return None

    def _is_test_due(self, case: Case, link: MeasuredLink) -> bool:
        """Return True if a message should go to a poor host, although the balance would choose another.

        A host that hangs or is suspended has pauses of its own between its tests.
        """
        query = case.query
        if link.hop not in self.scores.poor or link.inflight:
            return False
        if query.stranger or query.avoid or query.hung_at:  # such mail is no evidence, or is late already
            return False
        if link.hangs.is_ejected:
            return case.now >= link.hangs.get_test_at()
        if (streak := self.suspensions.find(link.hop, query.class_id, query.sender)) is not None:
            return streak.pause.is_over(case.now)
        return self._passed_counts.get(link.hop, 0) >= (URGENT_PASSED_COUNT if query.urgent else PASSED_COUNT)
