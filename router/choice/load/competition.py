"""Leaves an exit that several classes share to the class which would otherwise finish last.

Suppose that class A may use the exits 1 and 2, and class B only exit 2. Then A *cedes* exit 2 while B has mail. In
general, each class divides its backlog by the rate of the exits that the other one lacks, and the class that would
finish sooner cedes the shared exits. Classes with the same exits take turns. They also take turns if ceding would cost
one class far more than it gains for the other, as with a small batch beside a large one.

A class never cedes to one of lower priority, and always keeps an exit. Urgent mail cedes nothing.
"""

from dataclasses import dataclass
from typing import NamedTuple

from router.choice.load.backlog import Backlogs
from router.choice.load.overflow import SETTLE_S, STALE_S, OverflowDetector
from router.choice.views.class_view import ClassView
from router.choice.views.class_views import ClassViews
from router.choice.views.context import RoutingContext
from router.decision import Hop, RouteQuery
from router.policy import DestinationClass
from router.priority import NORMAL

CLAIMS_KEPT_S = 0.5
"""Claims are computed again after this time, which is also the interval at which nodes advertise their backlogs."""
LOSS_PER_GAIN_MAX = 6
"""Mail that has waited cedes an exit only if its class loses at most this many times what the competitor gains.

Both count as fractions of the time that the class needs for its backlog. At this value, a small batch takes about as
long at worst as it would without its further exits. With a lower one, those exits are idle while the competitor waits.
"""


class Workload(NamedTuple):
    """The backlog of a class, and the messages a second of the exits that its competitor lacks."""

    backlog: int
    own_mps: float


@dataclass(frozen=True, slots=True)
class ExitClaim:
    """A competing class's claim on some exits of a class. It holds while the competitor has waiting mail."""

    class_id: str
    exits: frozenset[Hop]
    waits_elsewhere: bool
    """Whether another node advertises a backlog of the competitor that is older than one interval of gossip."""
    is_worthwhile: bool
    """Whether the competitor's gain outweighs the loss of the class that cedes."""


class CachedClaims(NamedTuple):
    computed_at: float
    claims: list[ExitClaim]


class Competition:
    """Finds the exits that a class leaves to other classes."""

    def __init__(self, views: ClassViews, backlogs: Backlogs, overflow: OverflowDetector) -> None:
        self._views = views
        self._backlogs = backlogs
        self._overflow = overflow
        self._claims: dict[str, CachedClaims] = {}
        """The claims on each class, by its id."""

    def list_ceded(self, context: RoutingContext) -> list[Hop]:
        """Return the shared exits that a message must leave to other classes, which would otherwise finish later.

        The message always keeps at least one exit. Urgent mail keeps all.
        """
        query = context.query
        if len(context.view.destination.exits) < 2 or len(self._views.classes) < 2:
            return []
        claims = self._get_claims(context.view, context.now)
        if not claims or query.urgent:
            return []
        in_use = self._list_exits_in_use(query, context.view, context.now)
        available = in_use.difference(context.exclusions, context.excluded_everywhere)
        kept = available
        for claim in claims:
            if remaining := kept - self._list_claimed(context, claim):
                kept = remaining
        return sorted(available - kept)

    def _list_claimed(self, context: RoutingContext, claim: ExitClaim) -> frozenset[Hop]:
        """Return the shared exits that a message must leave to one competing class of mail now.

        `claim` names the competitor and the exits that both use. A competitor with waiting mail gets all of them. One
        that has delivered mail lately, but has none waiting, gets those with only one free slot. It gets none if it
        would gain too little, and this message's own class has been waiting for a while.
        """
        now = context.now
        own = self._overflow.find_waiting(context.query.class_id, now)
        if not claim.is_worthwhile and own is not None and own.compute_age_s(now) > SETTLE_S:
            return frozenset()
        theirs = self._overflow.find_waiting(claim.class_id, now)
        if claim.waits_elsewhere or (theirs is not None and theirs.cohorts):
            return claim.exits
        has_delivered_lately = self._backlogs.read_traffic(claim.class_id).delivered.read(now) * STALE_S > 1
        if has_delivered_lately:
            return claim.exits & {link.hop for link in context.view.exits if link.is_down_to_last_slot}
        return frozenset()

    def _get_claims(self, view: ClassView, now: float) -> list[ExitClaim]:
        """Return the claims of competing classes on the exits of a class, the largest backlog first.

        The result is cached for `CLAIMS_KEPT_S`.
        """
        class_id = view.destination.class_id
        cached = self._claims.get(class_id)
        if cached is None or now - cached.computed_at >= CLAIMS_KEPT_S:
            claims = [self._find_claim(view, other, now) for other in self._list_competitors(view.destination, now)]
            cached = CachedClaims(now, [claim for claim in claims if claim is not None])
            self._claims[class_id] = cached
        return cached.claims

    def _list_competitors(self, destination: DestinationClass, now: float) -> list[str]:
        """Return the ids of the other classes with mail that share an exit with a class, the largest backlog first.

        Less urgent classes, which have a higher priority number, are left out, because no exit is given up for them.
        """
        competitors = []
        for class_id in self._backlogs.list_active():
            other = self._views.classes.get(class_id)
            if other is None or other is destination or set(other.exits).isdisjoint(destination.exits):
                continue
            if (other.priority or NORMAL) <= (destination.priority or NORMAL):
                competitors.append(class_id)
        return sorted(competitors, key=lambda name: (self._backlogs.sum_cluster(name, now), name), reverse=True)

    def _find_claim(self, view: ClassView, competitor: str, now: float) -> ExitClaim | None:
        """Return a competing class's claim on the exits that it shares with the class of `view`, or None.

        The competitor has a claim if it would need longer for its backlog, were each class to use only the exits that
        the other one lacks.
        """
        class_id = view.destination.class_id
        our_exits = self._list_exits_in_use(RouteQuery(class_id), view, now)
        their_exits = self._list_exits_in_use(RouteQuery(competitor), self._views.get(competitor, now), now)
        if our_exits <= their_exits or our_exits.isdisjoint(their_exits):
            return None
        ours = self._measure_workload(class_id, our_exits - their_exits, now)
        theirs = self._measure_workload(competitor, their_exits - our_exits, now)
        # This compares the two quotients of backlog and rate. It multiplies, because their rate may be 0.
        if ours.backlog * theirs.own_mps >= theirs.backlog * ours.own_mps:
            return None
        shared = our_exits & their_exits
        return ExitClaim(
            competitor,
            shared,
            waits_elsewhere=self._backlogs.get_age_elsewhere_s(competitor) > CLAIMS_KEPT_S,
            is_worthwhile=is_worth_ceding(ours, theirs, self._sum_mps(shared)),
        )

    def _measure_workload(self, class_id: str, own_exits: frozenset[Hop], now: float) -> Workload:
        return Workload(max(1, self._backlogs.sum_cluster(class_id, now).backlog), self._sum_mps(own_exits))

    def _sum_mps(self, exits: frozenset[Hop]) -> float:
        return sum(map(self._views.topology.estimate_exit_mps, sorted(exits)))

    def _list_exits_in_use(self, query: RouteQuery, view: ClassView, now: float) -> frozenset[Hop]:
        """Return the working exits, here and at other nodes, whose cost a message may incur now.

        Those are the exits of the cheapest working tier, and of the dearer tiers to which the mail overflows.
        """
        tiers = view.list_tiers_in_use(self._overflow.compute_cost_max(query, view, now))
        own = [link for tier in tiers for link in tier.exits if link.usable]
        remote = [path.exits for tier in tiers for path in tier.list_paths(query.trace)]
        stalled = {link.hop for link in own if link.stalled}
        return frozenset(link.hop for link in own).union(*remote) - stalled


def is_worth_ceding(ours: Workload, theirs: Workload, shared_mps: float) -> bool:
    """Return True if our class should leave the shared exits to theirs, instead of taking turns there."""
    ours_ceding_s = _estimate_end_s(ours, theirs, shared_mps, part=0)
    ours_sharing_s = _estimate_end_s(ours, theirs, shared_mps, part=0.5)
    theirs_alone_s = _estimate_end_s(theirs, ours, shared_mps, part=1)
    theirs_sharing_s = _estimate_end_s(theirs, ours, shared_mps, part=0.5)
    loss = ours_ceding_s / ours_sharing_s - 1
    gain = 1 - theirs_alone_s / theirs_sharing_s
    return loss <= LOSS_PER_GAIN_MAX * gain


def _estimate_end_s(workload: Workload, other: Workload, shared_mps: float, part: float) -> float:
    """Return the time for a workload that has a `part` of the shared exits, and all of them once `other` is done."""
    mps = workload.own_mps + part * shared_mps
    other_mps = other.own_mps + (1 - part) * shared_mps
    together_s = min(workload.backlog / mps, other.backlog / other_mps)
    return together_s + (workload.backlog - together_s * mps) / (workload.own_mps + shared_mps)
