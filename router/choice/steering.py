"""Steers mail by the scores of smart hosts, which `router.links.scores` computes.

    a host is   if                                      and then
    harmful     it often delays or duplicates mail      *yields* its mail to a clearly better host
    poor        its scores cost it much weight          gets single messages as tests, to show its recovery

A host that yields still gets its promised share, the mail that is late, and the mail that has no better exit. It never
yields to a backup, unless it is one.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field

from router.choice.views import exit_paths, gate
from router.choice.views.class_view import ClassView
from router.choice.views.context import RoutingContext
from router.choice.views.exclusions import Exclusion
from router.choice.views.tier import Tier
from router.decision import Hop
from router.health.suspensions import Suspensions
from router.links.measured_link import MeasuredLink
from router.links.scores import Scores
from router.value import value

SKIPPED_COUNT = 24
"""A poor host is tested after this many messages have passed it by. With more, its recovery is seen later."""
URGENT_SKIPPED_COUNT = 2 * SKIPPED_COUNT
"""Urgent mail is the test only after this many, so that other mail goes first."""
BETTER_FACTOR = 3.0
"""A host yields only to one whose rate of harm is lower by this factor. With less, mail moves for a smaller gain."""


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
class ScoreSteering:
    """Applies the scores of one node's smart hosts to single messages."""

    scores: Scores
    suspensions: Suspensions
    harm_outweighs_cost: bool
    _skipped_counts: dict[Hop, int] = field(default_factory=dict)
    """How many messages have taken other hops since each poor host last got one."""

    def apply(self, context: RoutingContext) -> None:
        """Note the hosts that a message should test, and keep it from the others that yield."""
        if not context.is_unconstrained:
            return
        if self.scores.poor:
            context.hosts_to_test = tuple(link.hop for link in context.view.exits if self._is_test_due(context, link))
        for yielding in list(self.list_yielding(context)):
            if yielding.hop not in context.hosts_to_test:
                context.add_exclusion(yielding.hop, Exclusion(gate.YIELDS, str(yielding)))

    def list_yielding(self, context: RoutingContext) -> Iterator[Yielding]:
        """Yield the harmful hosts of a message for which it has a better one that works."""
        for tier in context.view.tiers:
            for hop in sorted(tier.hops & self.scores.harmful):
                if (yielding := self._find_better(context, hop, tier)) is not None:
                    yield yielding

    def note_begin(self, view: ClassView, chosen: Hop, count: int) -> None:
        """Record that `count` messages of a class take the hop `chosen`."""
        for link in view.exits:
            if link.hop in self.scores.poor:
                self._skipped_counts[link.hop] = self._skipped_counts.get(link.hop, 0) + count
        self._skipped_counts.pop(chosen, None)

    def _find_better(self, context: RoutingContext, hop: Hop, tier: Tier) -> Yielding | None:
        """Return the cheapest host to which the harmful host `hop` of a tier yields a message, or None."""
        shares = self.scores.harm_shares
        for other in context.view.tiers:
            costs_more = other.cost > tier.cost
            may_cost_more = self.harm_outweighs_cost and other.is_backup == tier.is_backup
            if costs_more and not may_cost_more:
                break
            for path in exit_paths.list_paths(context, tiers=[other]):
                is_better = BETTER_FACTOR * shares.get(path.exit, 0.0) < shares[hop]
                if is_better and path.exit in other.hops and path.works():
                    return Yielding(hop, shares[hop], path.exit, costs_more)
        return None

    def _is_test_due(self, context: RoutingContext, link: MeasuredLink) -> bool:
        """Return True if a message should go to a poor host, although the balance would choose another.

        A host that hangs or is suspended has pauses of its own between its tests.
        """
        query = context.query
        if link.hop not in self.scores.poor or link.inflight:
            return False
        if query.stranger or query.avoid or query.timed_out_hops:  # such mail is no evidence, or is late already
            return False
        if link.hangs.is_ejected:
            return context.now >= link.hangs.get_test_at()
        if (streak := self.suspensions.find(link.hop, query.class_id, query.sender)) is not None:
            return streak.pause.is_over(context.now)
        return self._skipped_counts.get(link.hop, 0) >= (URGENT_SKIPPED_COUNT if query.urgent else SKIPPED_COUNT)
