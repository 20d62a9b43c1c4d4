"""Answers operators' questions about routing: why a hop was chosen, what limits the flow, and what a failure would do.

The answers use the same data as the forwarding rule. Flows take seconds in a large cluster, so they are returned as
functions that another thread can call.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

from gossip.linkstate import NodeId
from router.choice.backlog import Backlogs
from router.choice.class_view import ClassView
from router.choice.class_views import ClassViews
from router.choice.eligible import Eligible
from router.choice.forwarding import Choice, ForwardingRule
from router.choice.lines import STALE_S
from router.decision import Candidate, Decision, Explanation, Hop, HopState, Rule, TierRow, TierState
from router.explain.candidates import Case, explain_candidates
from router.explain.whatif import Hypothesis, WhatIfAnswer, exit_capacities, forecast
from router.links.adjacency import Adjacency
from router.links.cluster_limits import ClusterLimits
from router.links.measured_link import MeasuredLink
from router.planning.flow import compute_bound, find_paths
from router.planning.topology import Arc, without_backups
from router.policy import DIRECT_PREFIX

EDGES_SHOWN_MAX = 100
"""If a node has more links than this, an explained decision lists only the peers and the exits of its own class.

Otherwise the routing table would list every link for every class.
"""
IN_USE = frozenset({TierState.FIRST, TierState.OVERFLOW})
OPEN_STATES = frozenset({HopState.UNKNOWN, HopState.UP, HopState.SUSPECT})


@dataclass(frozen=True, slots=True)
class Explanations:
    """Builds explanations and forecasts for operators from the routing engine's state, which it does not change."""

    node_id: NodeId
    node_name: str
    views: ClassViews
    adjacency: Adjacency
    backlogs: Backlogs
    forwarding: ForwardingRule
    limits: ClusterLimits

    def describe(self, eligible: Eligible, choice: Choice) -> Decision:
        """Build the `Decision` for a choice, with the reason why each link of this node was or was not chosen."""
        query, view, now, forwarding = eligible.query, eligible.view, eligible.now, self.forwarding
        chosen, rule, no_transit = choice[0], str(choice[1]), self.views.closed_to()
        pin = view.pin if view.pin is not None and now < view.pin.until else None
        relays = {str(node.node_id): node for node in self.views.snapshot.nodes}
        tiers = self._describe_tiers(eligible, rule)
        in_use = [it for it, row in zip(view.tiers, tiers, strict=True) if row.state in IN_USE]
        ways = {way.link.hop: way for tier in reversed(in_use) for way in forwarding.find_ways(eligible, tier)[0]}
        case = Case(
            query, view, eligible.excluded, now, forwarding, in_use, no_transit, chosen, rule, ways, pin, relays
        )
        exits = {link.hop for tier in in_use for link in tier.exits if link.usable and link.capacity_mps(now)}
        exits = exits.union(*(way.exits for way in ways.values()))
        candidates = explain_candidates(case, self._links_for(view, now), self.backlogs)
        if query.class_id in self.views.refusals.held_classes:
            candidates = tuple(self._name_refusal(candidate, query.class_id, now) for candidate in candidates)
        is_short = 0 < sum(it.room for it in candidates) < self.backlogs.count_waiting(query.class_id)
        waits = pin is None and (is_short if choice[0] is not None else choice[1].reason.is_in_line)
        return Decision(
            query.class_id,
            chosen.hop if chosen is not None else None,
            rule,
            tuple(map(self._name_limits, candidates)),
            self.views.snapshot.root,
            now,
            pin,
            *self.backlogs.find_total(query.class_id, now, alone=not view.neighbours),
            tuple(sorted(exits, key=lambda hop: hop.id)) if waits else (),
            tiers,
            0.0 if query.urgent else view.wanted.overflow_after_s,
        )

    def _describe_tiers(self, case: Eligible, rule: str) -> tuple[TierRow, ...]:
        """Say what each tier does. A line is late only on and off, so overflow shows for a moment longer."""
        view, now, lines = case.view, case.now, self.forwarding.lines
        working, line = view.list_working(), lines.get(case.query.class_id, now)
        was_late = line is not None and now - line.late_at < STALE_S
        cost_max = lines.find_cost_max(case.query, view, now) if was_late or rule == Rule.OVERFLOW else 0
        states = dict.fromkeys(working, TierState.STANDBY)
        for at, tier in enumerate(working):
            if not at:
                states[tier] = TierState.FIRST
            elif tier.cost <= cost_max or (was_late and at == 1 and not tier.is_backup):
                states[tier] = TierState.OVERFLOW
        wait_s = line.find_wait_s(view.wanted.overflow_after_s, now) if line is not None else 0.0
        return tuple(
            TierRow(it.cost, tuple(sorted(it.hops)), states.get(it, TierState.OUT), wait_s) for it in view.tiers
        )

    def _links_for(self, view: ClassView, now: float) -> Iterable[MeasuredLink]:
        """Return the links to the peers and the class's exits, and to other configured exits if there are few."""
        links = self.adjacency.standing.values()
        others = links if len(links) <= EDGES_SHOWN_MAX else self.views.peers(now)
        exits = (self.adjacency.get(Hop.parse(name)) for name in (*view.wanted.exits, *view.wanted.fallbacks))
        return dict.fromkeys([*others, *filter(None, exits)])

    def _name_refusal(self, candidate: Candidate, class_id: str, now: float) -> Candidate:
        """Return `candidate`, marked as refusing and with the host's reply if that exit refuses the class.

        This includes an exit that is due to be tested.
        """
        found = self.views.refusals.find_hold(candidate.hop, class_id)
        if found is None or candidate.state not in OPEN_STATES:
            return candidate
        reason = f"refuses mail of class {class_id} for {now - found.since:.0f} s: {found.cause}"
        return replace(candidate, state=HopState.REFUSING, reason=reason)

    def _name_limits(self, candidate: Candidate) -> Candidate:
        limits = self.limits.describe(candidate.hop)
        return replace(candidate, reason=f"{candidate.reason}; {limits}") if limits else candidate

    def explain(self, decision: Decision, now: float) -> Callable[[], Explanation]:
        """Return a function that adds the maximum flow, its bottleneck and the best paths to a decision."""
        wanted, names = self.views.find_class(decision.class_id), self._names()
        list_arcs, closed = self.views.arcs(wanted, now), self.views.closed_to(wanted.policy)

        def compute() -> Explanation:
            arcs = list_arcs()
            bound = compute_bound(without_backups(arcs), self.node_id, no_transit=closed)
            paths = find_paths(arcs, self.node_id, no_transit=closed)
            return Explanation(
                decision=decision,
                bound_mps=bound.flow_mmps / 1000,
                bottleneck=tuple(f"{names.get(u, u)} -> {names.get(v, v)}" for u, v in bound.cut),
                paths=tuple(" -> ".join(names.get(step, step) for step in path) for path in paths),
            )

        return compute

    def what_if(
        self,
        hypothesis: Hypothesis,
        now: float,
        *,
        load_mps: float | None = None,
        at: Sequence[str] = (),
        offered_mps: Mapping[str, Mapping[str, float]] | None = None,
    ) -> Callable[[], tuple[WhatIfAnswer, ...]]:
        """Return a function, for any thread, that forecasts where each class goes now and under a hypothesis.

        `load_mps` is the load of each class, or None for as much as can be delivered now. It is spread evenly over the
        node ids in `at`, by default over all relays that are not draining. `offered_mps` replaces both: it gives the
        messages a second by class id and node id. Classes of single domains are left out.
        """
        drained = {self.node_id} if self.forwarding.draining else set()
        serving = self._names().keys() - self._leaving()
        relays = sorted(at or serving)
        fallback = set(at) - hypothesis.relays_down or serving
        classes = [
            (class_id, self.views.arcs(wanted, now), self.views.closed_to(wanted.policy) | drained)
            for class_id, wanted in sorted(self.views.classes.items())
            if not class_id.startswith(DIRECT_PREFIX)
        ]

        def compute(class_id: str, arcs: Sequence[Arc], closed: frozenset[str]) -> WhatIfAnswer:
            load = sum(exit_capacities(arcs).values()) if load_mps is None else load_mps
            demand: Mapping[str, float] = {relay: load / len(relays) for relay in relays}
            if offered_mps is not None:
                demand = offered_mps.get(class_id, {})
            predict = partial(forecast, arcs, demand, no_transit=closed, relays=fallback)
            return WhatIfAnswer(class_id, predict(Hypothesis()), predict(hypothesis))

        return lambda: tuple(compute(class_id, list_arcs(), closed) for class_id, list_arcs, closed in classes)

    def _names(self) -> dict[str, str]:
        """Return the names of all relays by node id."""
        return {**{node.node_id: node.info.name for node in self.views.snapshot.nodes}, self.node_id: self.node_name}

    def _leaving(self) -> set[str]:
        """Return the relays that are draining, and so get no mail from clients."""
        told = {str(node.node_id) for node in self.views.snapshot.nodes if node.info.draining}
        return told - {self.node_id} | ({self.node_id} if self.forwarding.draining else set())
