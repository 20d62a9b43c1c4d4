"""Answers what the router would do with a message. A dry run takes no slot, and changes no later choice."""

import math
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass

from router.choice.detectors import ExclusionCollector
from router.choice.load.backlog import Backlogs
from router.choice.next_hop import NextHopChooser
from router.choice.steering import ScoreSteering, Yielding
from router.choice.views import exit_paths, gate
from router.choice.views.class_views import ClassViews
from router.choice.views.context import RoutingContext, Selected
from router.decision import (
    Hop,
    RouteQuery,
)
from router.explain.explanations import Explanations
from router.explain.remote_hosts import RemoteHosts
from router.explain.reports import Decision, Explanation, RouteRow
from router.health.deliverability import Deliverability
from router.links.adjacency import Adjacency
from router.links.scores import Scores
from router.open_exits import OpenExits
from router.policy import DestinationClass
from router.priority import Priority
from router.terms import Terms, read_terms
from router.waiting import NoHop, WaitReason


@dataclass(kw_only=True)
class DryRuns:
    """Runs the engine's choice for real or imagined messages."""

    views: ClassViews
    adjacency: Adjacency
    backlogs: Backlogs
    collector: ExclusionCollector
    chooser: NextHopChooser
    open_exits: OpenExits
    scores: Scores
    steering: ScoreSteering
    deliverability: Deliverability
    explanations: Explanations
    remote_hosts: RemoteHosts
    departed: Collection[Hop] = ()
    """The peers that have left or were forgotten. Explanations leave them out while their links are down."""

    def decide(self, query: RouteQuery, now: float) -> Decision:
        """Return the choice that a message would get, with a verdict on every link. This is much slower than `pick`."""
        context = self._build_context(query, now)
        return self.explanations.describe(context, self.chooser.choose(context), self.departed)

    def explain(self, query: RouteQuery, now: float) -> Callable[[], Explanation]:
        """Return a function, for any thread, that gives a decision with the maximum flow, its bottleneck and paths."""
        named = self.views.find(query.class_id, now, query.named, query.binding).destination if query.named else None
        return self.explanations.explain(self.decide(query, now), now, named)

    def list_named_paths(self, query: RouteQuery, now: float) -> list[str]:
        """Return the paths through other nodes to the named hosts that this node's own links do not reach."""
        view = self.views.find(query.class_id, now, query.named, query.binding)
        own = {link.hop for link in view.exits if link.usable}
        return [path for hop in query.named if hop not in own for path in self.remote_hosts.list_paths(hop, view)]

    def row(self, class_id: str, now: float) -> RouteRow:
        """Return the routing table's row for a class: the decision that a new message would get."""
        destination = self.views.get_class(class_id)
        decision = self.decide(_build_sample_query(destination), now)
        remote_hosts = tuple(self.remote_hosts.describe(class_id, now))
        return RouteRow(class_id, destination.exits, decision, self.backlogs.count_stored(class_id), remote_hosts)

    def find_pin_fault(self, class_id: str, hop: Hop, now: float) -> str:
        """Return why a class cannot be pinned to a hop, or an empty string if it can."""
        self.views.ensure_class(class_id)
        return self.explanations.find_pin_fault(class_id, hop, now)

    def has_alternative(self, query: RouteQuery, refusing: Hop, now: float) -> bool:
        """Return True if another exit could take a message. `query` counts `refusing` among those that refused it."""
        return self.chooser.has_alternative(self._build_context(query, now), refusing)

    def list_costs(self, query: RouteQuery, now: float) -> dict[str, float]:
        """Return the cost of each exit that a message may use, working or not, by hop id. Empty for a pinned class.

        The cost is infinite if no node is known to have the exit.
        """
        view = self.views.find(query.class_id, now, query.named, query.binding)
        if view.is_pinned(now):
            return {}
        hops = exit_paths.list_route_exits(view).union(link.hop for link in view.fallbacks).difference(query.forbidden)
        costs = {}
        for hop in sorted(hops):
            terms = self._find_terms(hop)
            if terms is None:
                costs[hop.id] = math.inf
            elif not (view.destination.policy.refuse_exit(terms) or 0 < terms.size_bytes_max < query.size_bytes):
                costs[hop.id] = terms.cost
        return costs

    def can_send_delay_notice(self, class_id: str, delayed_class_id: str, now: float, *, is_at_limit: bool) -> bool:
        """Return True if a delay DSN of class `class_id` could leave before the delayed mail that it reports on.

        The DSN needs an exit for which that mail does not wait. If the mail `is_at_limit`, it waits for all its exits.
        Otherwise it waits for those that refuse all routes.
        """
        self.views.ensure_class(class_id)
        delayed = self.views.find(delayed_class_id, now)
        awaited = exit_paths.list_route_exits(delayed) if is_at_limit else self.open_exits.list_refusing_all(delayed)
        shares_awaited_exit = not awaited.isdisjoint(exit_paths.list_route_exits(self.views.find(class_id, now)))
        if shares_awaited_exit:
            return bool(self.open_exits.list_working(self.views.get(class_id, now), now) - awaited)
        return self._can_leave_soon(class_id, now)

    def list_yielding(self, now: float) -> list[Yielding]:
        """Return the harmful hosts that yield the mail of some route to a costlier one."""
        contexts = self._build_sample_contexts("", self.scores.harmful, now)
        yielding = (it for context in contexts for it in self.steering.list_yielding(context))
        return list({it.hop: it for it in yielding if it.costs_more}.values())

    def would_take_reserve(self, class_id: str, now: float) -> bool:
        """Return True if a new message of a class would leave this node over a reserve."""
        query = _build_sample_query(self.views.get_class(class_id))
        choice = self.chooser.choose(self._build_context(query, now))
        return isinstance(choice, Selected) and choice.link.is_reserve

    def list_demoted(self, class_id: str, now: float) -> Iterator[Hop]:
        """Yield the hosts that leave the mail of a class to a better one; of any class if the id is empty."""
        hops = self.scores.harmful | self.deliverability.late | self.deliverability.blocklisted
        for context in self._build_sample_contexts(class_id, hops, now):
            yield from (yielding.hop for yielding in self.steering.list_yielding(context))
            yield from (hop for hop in context.exclusions if context.is_excluded(hop, *gate.DELIVERABILITY_REASONS))

    def _can_leave_soon(self, class_id: str, now: float) -> bool:
        """Return True if a new message of a class would get a hop, or wait only for its turn or for a DNS look-up."""
        choice = self.chooser.choose(self._build_context(RouteQuery(class_id), now))
        if not isinstance(choice, NoHop):
            return True
        return choice.reason.awaits_turn or choice.reason in (WaitReason.LOOKING_UP, WaitReason.SITE_BUSY)

    def _find_terms(self, hop: Hop) -> Terms | None:
        """Return the settings of an exit (cost, size limit, tags) at this node, or else at any other one, or None."""
        if (link := self.adjacency.get(hop)) is not None:
            return link.terms
        advertised = (link for node in self.views.snapshot.nodes for link in node.links if link.hop == hop.id)
        return next(map(read_terms, advertised), None)

    def _build_sample_contexts(self, class_id: str, hops: Collection[Hop], now: float) -> Iterator[RoutingContext]:
        """Yield the context of an imagined new message for each unpinned class that has one of the exits `hops`.

        Only the class `class_id` is considered, or all classes if it is empty.
        """
        hop_ids = {hop.id for hop in hops}
        destinations = [self.views.get_class(class_id)] if class_id else list(self.views.classes.values())
        for destination in destinations:
            if not hop_ids.isdisjoint(destination.exits):
                context = self._build_context(_build_sample_query(destination), now)
                if context.is_unconstrained:
                    yield context

    def _build_context(self, query: RouteQuery, now: float) -> RoutingContext:
        view = self.views.find(query.class_id, now, query.named, query.binding)
        return self.collector.build_context(query, view, now, is_dry_run=True)


def _build_sample_query(destination: DestinationClass) -> RouteQuery:
    return RouteQuery(destination.class_id, is_bulk=destination.priority is Priority.LOW)
