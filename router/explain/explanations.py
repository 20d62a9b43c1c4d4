"""Answers operators' questions about routing: why a hop was chosen, what limits the flow, and what a failure would do.

The answers use the same data as the choice itself. Flows take seconds in a large cluster, so they are returned as
functions that another thread can call.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise

from gossip.linkstate import NodeId, NodeRecord
from gossip.machines import machine_name
from router.choice.demotion import Demotion
from router.choice.direct import DirectDelivery
from router.choice.load.backlog import Backlogs
from router.choice.load.overflow import STALE_S, OverflowDetector
from router.choice.next_hop import NextHopChooser
from router.choice.peers import PeerChooser
from router.choice.views import gate
from router.choice.views.class_view import ClassView
from router.choice.views.class_views import ClassViews
from router.choice.views.context import Choice, RoutingContext, Selected
from router.choice.views.tier import Tier
from router.class_ids import ALL_DOMAINS, DIRECT_PREFIX
from router.decision import PEER, Hop, HopState, Rule
from router.explain.advertised import merge_conditions, read_condition
from router.explain.candidates import Candidates, add_condition, add_site
from router.explain.causes import Causes
from router.explain.closed_exits import ClosedExits, find_closed
from router.explain.conditions import HopConditions
from router.explain.outlook import PERIOD_S, Account, ClassDemand, estimate_capacities, forecast_period
from router.explain.reports import Candidate, Decision, Explanation, TierRow, TierState
from router.explain.verdicts import DecidedCase
from router.explain.whatif import Hypothesis, WhatIfAnswer
from router.health.live_peers import is_live_peer
from router.limits.direct_users import list_standby, rank_users
from router.limits.limiter import Limiter
from router.limits.presence import identify_machine
from router.links.adjacency import Adjacency
from router.links.cluster_limits import ClusterLimits
from router.links.fault_list import OTHER_CLASS
from router.links.measured_link import MeasuredLink
from router.planning.flow import OVER_RESERVE, compute_bound, find_paths, without_idle_reserves
from router.planning.topology import Arc, by_ends, without_backups
from router.policy import DestinationClass, RoutePolicy
from router.priority import Priority
from router.sites.sites import Sites
from router.waiting import FULL_LINES, NoHop

EDGES_SHOWN_MAX = 100
"""If a node has more links than this, an explained decision lists only the peers and the exits of its own class.

Otherwise the routing table would list every link for every class.
"""
IN_USE = frozenset({TierState.FIRST, TierState.OVERFLOW})


@dataclass(frozen=True, slots=True, kw_only=True)
class Explanations:
    """Builds explanations and forecasts for operators from the routing engine's state, which it does not change."""

    node_id: NodeId
    node_name: str
    views: ClassViews
    adjacency: Adjacency
    backlogs: Backlogs
    conditions: HopConditions
    causes: Causes
    sites: Sites
    limits: ClusterLimits
    chooser: NextHopChooser
    peers: PeerChooser
    direct: DirectDelivery
    overflow: OverflowDetector
    demotion: Demotion

    # -- one decision --------------------------------------------------------------------------------------------------

    def describe(self, context: RoutingContext, choice: Choice, departed: Collection[Hop]) -> Decision:
        """Explain a routing choice for operators, with the reason why each link was or was not chosen.

        Links to `departed` peers are left out while they are down.
        """
        query = context.query
        view = context.view
        selected = choice if isinstance(choice, Selected) else None
        hosts = (hop for tier in view.tiers for hop in tier.hops)
        remote = frozenset(hop for hop in hosts if not self._judge_remote(hop, view.destination.served_as).takes_mail)
        closed = self.find_closed(query.class_id, context.now)._replace(remote=remote)
        tiers = self._describe_tiers(
            context, closed, is_overflow=selected is not None and selected.rule is Rule.OVERFLOW
        )
        decided = self._gather(context, selected, tiers, closed)
        relays = {str(node.node_id): node for node in self.views.snapshot.nodes}
        links = {link.hop: link for link in self._list_links(view, context.now)}
        candidates = Candidates(decided, self.chooser, self.backlogs, relays).describe(links.values())
        shown = [candidate for candidate in candidates if candidate.usable or candidate.hop not in departed]
        sum_backlogs = self.backlogs.sum_cluster if view.peers else self.backlogs.sum_here
        total = sum_backlogs(query.class_id, context.now)
        return Decision(
            class_id=query.class_id,
            chosen=selected.link.hop if selected is not None else None,
            rule=str(decided.rule or choice),
            candidates=tuple(self._annotate(candidate, links[candidate.hop], context) for candidate in shown),
            view=self.views.snapshot.root,
            now=context.now,
            pin=decided.pin,
            cluster_backlog=total.backlog,
            cluster_mps=total.exit_mps,
            awaited=_list_awaited(decided) if self._awaits_turn(decided, choice, candidates) else (),
            tiers=() if view.named_hops else tiers,  # their order decides, and not their costs
            overflow_after_s=0.0 if query.urgent else view.destination.overflow_after_s,
        )

    def find_closed(self, class_id: str, now: float) -> ClosedExits:
        """Return the exits of a class that take no mail, although the router may still try them."""
        view = self.views.get(class_id, now)
        links = filter(None, (self.adjacency.get(Hop.parse(hop_id)) for hop_id in view.destination.exits))
        conditions = {link.hop: self.conditions.judge(link, now, class_id) for link in links}
        return find_closed(self.node_id, conditions, view.hanging, self.views.snapshot)

    def _gather(
        self, context: RoutingContext, selected: Selected | None, tiers: Sequence[TierRow], closed: ClosedExits
    ) -> DecidedCase:
        """Collect what is needed to explain a routing choice, such as the tiers in use and each peer's exits."""
        in_use = [tier for tier, row in zip(context.view.tiers, tiers, strict=True) if row.state in IN_USE]
        paths: dict[Hop, set[Hop]] = {}
        for tier in reversed(in_use):  # a peer's path to a cheaper tier replaces that to a more expensive one
            allowed, _ = self.peers.select_paths(context, tier)
            paths.update({path.link.hop: set() for path in allowed})
            for path in allowed:
                paths[path.link.hop].add(path.exit)
        rule = selected.rule if selected is not None else None
        is_pinned = context.view.is_pinned(context.now)
        if selected is not None and selected.link.hop in closed.here and not is_pinned:
            rule = Rule.TRIAL
        return DecidedCase(
            context=context,
            fallback_context=self.direct.build_fallback_context(context) if context.view.fallbacks else context,
            chosen=selected.link if selected is not None else None,
            rule=rule,
            pin=context.view.pin if is_pinned else None,
            tiers_in_use=in_use,
            closed=closed.here,
            closed_remote=closed.remote,
            paths=paths,
            no_transit=self.views.list_excluded_relays(),
            hops_max=self.peers.hops_max,
        )

    def _describe_tiers(
        self, context: RoutingContext, closed: ClosedExits, *, is_overflow: bool
    ) -> tuple[TierRow, ...]:
        """Return a row for each tier (exits of equal cost): whether it is first, takes overflow, is spare or is out.

        Overflow comes and goes from moment to moment, so it stays shown for `STALE_S` after the backlog was last late.
        """
        view = context.view
        backlog = self.overflow.find_waiting(context.query.class_id, context.now)
        was_late = backlog is not None and context.now - backlog.late_at < STALE_S
        cost_max = self.overflow.compute_cost_max(context.query, view, context.now) if was_late or is_overflow else 0
        if view.named_hops:
            was_late = False
            cost_max = -1
        working = [tier for tier in view.list_working_tiers() if not closed.closes(tier)]
        yielding = [
            tier for tier in working if all(context.is_excluded(hop, *gate.DEMOTION_REASONS) for hop in tier.hops)
        ]
        states = _judge_tiers([tier for tier in working if tier not in yielding], cost_max, was_late=was_late)
        states |= dict.fromkeys(yielding, TierState.OVERFLOW if was_late else TierState.STANDBY)
        wait_s = backlog.estimate_wait_s(view.destination.overflow_after_s, context.now) if backlog is not None else 0.0
        return tuple(
            TierRow(tier.cost, tuple(sorted(tier.hops)), states.get(tier, TierState.OUT), wait_s) for tier in view.tiers
        )

    def _list_links(self, view: ClassView, now: float) -> Iterable[MeasuredLink]:
        """Return the links to the peers and the class's exits, and to other configured exits if there are few."""
        if view.named_hops:
            return dict.fromkeys([*view.named, *view.peers])
        others = self.adjacency.permanent.values()
        if len(others) > EDGES_SHOWN_MAX:
            others = self.views.get_network(now).links.values()
        hop_ids = (*view.destination.exits, *view.destination.fallbacks)
        exits = (self.adjacency.get(Hop.parse(hop_id)) for hop_id in hop_ids)
        return dict.fromkeys([*others, *filter(None, exits)])

    def _annotate(self, candidate: Candidate, link: MeasuredLink, context: RoutingContext) -> Candidate:
        """Add to a routing table entry the hop's health, its limits, and its group of MX hosts (site)."""
        class_id = context.query.class_id
        candidate = add_condition(candidate, self.conditions.judge(link, context.now, class_id), class_id, context.now)
        candidate = replace(candidate, arrival_s=self.conditions.faults.deliverability.get_arrival_s(link.hop))
        if limits := self.limits.describe(candidate.hop):
            candidate = replace(candidate, reason=f"{candidate.reason}; {limits}")
        return add_site(candidate, self.sites, context.now)

    def _awaits_turn(self, decided: DecidedCase, choice: Choice, candidates: Iterable[Candidate]) -> bool:
        """Return True if the message, or other mail of its class, waits only for its turn at hops that work.

        If the message has got a hop, other mail waits when the backlog is larger than the room at all hops together.
        """
        if decided.pin is not None:
            return False
        if isinstance(choice, NoHop):
            return choice.reason.awaits_turn and choice.obstacle not in FULL_LINES
        room_count = sum(candidate.room for candidate in candidates)
        return 0 < room_count < self.backlogs.count_waiting(decided.context.query.class_id)

    def find_pin_fault(self, class_id: str, hop: Hop, now: float) -> str:
        """Return why a class cannot be pinned to a hop, or an empty string if it can."""
        if class_id not in self.views.classes:
            return f"there is no route {class_id!r} here; there are: {', '.join(sorted(self.views.classes)) or 'none'}"
        view = self.views.get(class_id, now)
        if hop in view.list_excluded(gate.POLICY):
            return f"the route's policy keeps {class_id} from {hop.id}: {view.exclusions[hop]}"
        if hop in view.list_excluded(gate.SET_ASIDE):
            return f"{hop.id} is set aside by its canaries; `smtpmesh host undrain {hop.name}` brings it back"
        exits = [link.hop.id for link in view.exits]
        if hop.kind is not PEER and hop.id not in exits:
            return f"{hop.id} is no smart host of the route {class_id} here; there are: {', '.join(exits) or 'none'}"
        return "" if self.adjacency.get(hop) is not None else f"there is no link to {hop.id} here"

    # -- the whole cluster ---------------------------------------------------------------------------------------------

    def explain(
        self, decision: Decision, now: float, named: DestinationClass | None = None
    ) -> Callable[[], Explanation]:
        """Return a function that adds the maximum flow, its bottleneck and the best paths to a decision.

        `named` has the exits that replace those of the class, if any.
        """
        names = self._list_names()
        list_arcs = self._freeze_arcs(decision.class_id, now, named)
        no_transit = self._list_no_transit(decision.class_id)

        def name(vertex: str) -> str:
            return names.get(vertex, vertex)

        def compute() -> Explanation:
            """Compute the maximum flow, its bottleneck and the best paths. This is slow, and may run in a thread."""
            arcs = list_arcs()
            in_use = without_idle_reserves(arcs, no_transit)
            bound = compute_bound(without_backups(in_use), self.node_id, no_transit=no_transit)
            guessed = {
                (arc.origin, arc.hop.name if arc.hop.kind is PEER else arc.hop.id) for arc in arcs if arc.is_guess
            }
            return Explanation(
                decision=decision,
                bound_mps=bound.flow_mmps / 1000,
                bound_proven=guessed.isdisjoint(bound.cut),
                bottleneck=tuple(f"{name(tail)} -> {name(head)}" for tail, head in bound.cut),
                paths=_describe_paths(arcs, self.node_id, no_transit, name),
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
        period_s: float = PERIOD_S,
        named: DestinationClass | None = None,
        direct: RoutePolicy | None = None,
        without_mx: Collection[str] = (),
    ) -> Callable[[], tuple[WhatIfAnswer, ...]]:
        """Return a function, for any thread, that forecasts where each class goes now and under a hypothesis.

        `load_mps` is the load of each class, or None for as much as can be delivered now. It is spread evenly over the
        node ids in `at`, by default over all nodes that are not draining. `offered_mps` replaces both for the classes
        that it has, with the messages a second by node id. The results are means over `period_s`, in which quotas may
        run out. With `named`, only the mail for those exits is forecast. With the policy `direct`, the mail for all MX
        hosts is forecast as the class `ALL_DOMAINS`; the node ids in `without_mx` reach none of them.
        """
        serving = self._list_names().keys() - self._list_draining() - set(self.views.snapshot.away)
        loaded_nodes = sorted(at or serving)
        successors = set(at) - hypothesis.relays_down or serving
        drained = {self.node_id} if self.views.draining else set()
        spent = dict.fromkeys(self._list_spent_elsewhere(), Account(budget=0, is_spent=True))
        accounts = spent | dict(self._list_accounts(now, period_s, serving, dead=()))
        accounts_then = spent | dict(self._list_accounts(now, period_s, serving, dead=hypothesis.relays_down))

        def prepare(class_id: str) -> Callable[[], ClassDemand]:
            """Capture a class's links now, and return a function that builds its forecast's input in any thread."""
            list_arcs = self._freeze_arcs(class_id, now, named)
            no_transit = self._list_no_transit(class_id) | drained
            priority = self.views.get_class(class_id).priority
            is_urgent = priority is Priority.HIGH
            list_exclusions = partial(self.demotion.freeze().list_exclusions, is_bulk=priority is Priority.LOW)

            def describe() -> ClassDemand:
                arcs = list_arcs()
                mps = sum(estimate_capacities(arcs, accounts).values()) if load_mps is None else load_mps
                demand = (offered_mps or {}).get(class_id, _spread(mps, loaded_nodes))
                return ClassDemand(arcs, demand, no_transit, successors, is_urgent, list_exclusions)

            return describe

        class_ids = sorted(class_id for class_id in self.views.classes if not class_id.startswith(DIRECT_PREFIX))
        if named is not None:
            class_ids = [named.class_id]
        prepared = [prepare(class_id) for class_id in class_ids]
        if direct is not None:
            arcs = self._list_direct_arcs(direct, now)
            arcs = [arc for arc in arcs if arc.hop.kind is PEER or arc.origin not in without_mx]
            mps = sum(estimate_capacities(arcs, {}).values()) if load_mps is None else load_mps
            demand = (offered_mps or {}).get(ALL_DOMAINS, _spread(mps, loaded_nodes))
            no_transit = self.views.list_excluded_relays(direct) | drained
            class_ids.append(ALL_DOMAINS)
            prepared.append(partial(ClassDemand, arcs, demand, no_transit, successors))

        def compute() -> tuple[WhatIfAnswer, ...]:
            classes = [describe() for describe in prepared]
            as_it_is = forecast_period(classes, accounts, Hypothesis(), period_s)
            if_failed = forecast_period(classes, accounts_then, hypothesis, period_s)
            return tuple(map(WhatIfAnswer, class_ids, as_it_is, if_failed, strict=True))

        return compute

    def list_dependants(self) -> list[str]:
        """Return the names of the running nodes with a route whose only path to an exit leads through this node."""
        topology = self.views.topology
        snapshot = self.views.snapshot
        others = [node for node in snapshot.nodes if node.node_id != self.node_id and is_live_peer(node, snapshot)]
        names = set()
        for class_id, destination in self.views.classes.items():
            excluded = self._list_no_transit(class_id)
            with_path = topology.compute_ranks(destination, excluded=excluded)
            with_other_path = topology.compute_ranks(destination, without=self.node_id, excluded=excluded)
            for node in others:
                needs_this_node = node.node_id in with_path and node.node_id not in with_other_path
                if needs_this_node and _may_have_mail(node, class_id, topology.routes_digest):
                    names.add(machine_name(node.info))
        return sorted(names)

    def _freeze_arcs(
        self, class_id: str, now: float, named: DestinationClass | None = None
    ) -> Callable[[], Sequence[Arc]]:
        """Return a function, for any thread, that lists the links which carry the mail of a class now."""
        if named is None:
            list_arcs = self.views.prepare_builder(class_id, now).freeze_arcs()
        else:
            list_arcs = replace(self.views.create_builder(named, now), pin=None).freeze_arcs()
        closed = self.find_closed(class_id, now)
        served_as = self.views.get_class(class_id).served_as
        failed = {
            (node.node_id, link.hop)
            for node in self.views.snapshot.nodes
            for link in node.links
            if link.condition and node.node_id != self.node_id and read_condition(link, served_as).is_fault
        }
        dead = self._list_dead(now)

        def is_open(arc: Arc) -> bool:
            return closed.allows(arc) and arc.origin not in dead and (arc.origin, arc.hop.id) not in failed

        return lambda: list(filter(is_open, list_arcs()))

    def list_direct_nodes(self, now: float) -> set[str]:
        """Return the ids of the running nodes that deliver to MX hosts."""
        return {arc.origin for arc in self._list_mx_arcs()} - self._list_dead(now)

    def _list_mx_arcs(self) -> list[Arc]:
        """Return the advertised links from nodes to MX hosts in general."""
        topology = self.views.topology
        return topology.list_arcs_into(ALL_DOMAINS) if ALL_DOMAINS in topology.graph else []

    def _list_direct_arcs(self, policy: RoutePolicy, now: float) -> list[Arc]:
        """Return the links that carry the mail for a domain of which nothing is known."""
        topology = self.views.topology
        arcs = [arc for arc in self._list_mx_arcs() if topology.allows_exit(policy, arc)]
        if policy.transit:
            tables = (table for origin, table in topology.peer_arcs.items() if origin != self.node_id)
            arcs += [*self.views.get_network(now).arcs, *(arc for table in tables for arc in table.values())]
        dead = self._list_dead(now)
        return sorted((arc for arc in arcs if arc.origin not in dead), key=by_ends)

    def _list_dead(self, now: float) -> set[str]:
        """Return the nodes that are away. A peer that gossip has lost may still take mail from this node."""
        working = {link.hop.name for link in self.views.get_network(now).links.values() if link.in_service}
        return {node_id for node_id in self.views.snapshot.away if node_id not in working}

    def _list_accounts(
        self, now: float, period_s: float, serving: Collection[str], *, dead: Collection[str]
    ) -> Iterator[tuple[Hop, Account]]:
        """Yield each limited exit with the rate and quota left to the cluster over `period_s` if the `dead` fail.

        This is for forecasts. Each account also lists the `serving` members that could take over its connections.
        """
        standby: dict[str, dict[str, str]] = defaultdict(dict)
        for node in self.views.snapshot.nodes:
            if node.node_id in serving:
                for hop_id in list_standby(node):
                    standby[hop_id][node.node_id] = identify_machine(node)
        for hop_id, link in self.adjacency.permanent.items():
            limiter = link.limiter or Limiter(hop_id)
            rate_share, quota_share = self.limits.estimate_shares(link.hop, dead, now)
            rate_mps = min((rate_share * pace.cluster_mps for pace in limiter.paces), default=math.inf)
            wall = now + limiter.wall_offset_s
            budgets = (math.floor(quota_share * quota.estimate_budget(wall, period_s)) for quota in limiter.quotas)
            budget = 0 if limiter.rate.is_exhausted else min(budgets, default=math.inf)
            account = Account(rate_mps, budget, tuple(rank_users(hop_id, standby[hop_id])), limiter.is_quota_spent)
            if account != Account():
                yield link.hop, account

    def _list_spent_elsewhere(self) -> list[Hop]:
        """Return the smart hosts that only other nodes use, and whose quota is used up. Its renewal is not known."""
        hop_ids = {hop_id for class_id in self.views.classes for hop_id in self.causes.list_hosts(class_id)}
        hops = map(Hop.parse, hop_ids)
        return [hop for hop in hops if self._judge_remote(hop, OTHER_CLASS) is HopState.OUT_OF_QUOTA]

    def _judge_remote(self, hop: Hop, class_id: str) -> HopState:
        """Return the state of a smart host at the other running nodes; unknown if this node's own link is in use."""
        own = self.adjacency.get(hop)
        if own is not None and own.usable:
            return HopState.UNKNOWN
        links = (link for node, link in self.causes.list_users(hop) if is_live_peer(node, self.views.snapshot))
        return merge_conditions(links, class_id)

    def _list_no_transit(self, class_id: str) -> frozenset[str]:
        """Return the other nodes that take no mail of a class from their peers."""
        return self.views.list_excluded_relays(self.views.get_class(class_id).policy)

    def _list_names(self) -> dict[str, str]:
        """Return the names of all nodes by node id."""
        return {**{node.node_id: node.info.name for node in self.views.snapshot.nodes}, self.node_id: self.node_name}

    def _list_draining(self) -> set[str]:
        """Return the nodes that are draining, and so get no mail from clients."""
        others = {str(node.node_id) for node in self.views.snapshot.nodes if node.info.draining} - {self.node_id}
        return others | {self.node_id} if self.views.draining else others


def _describe_paths(
    arcs: Sequence[Arc], source: str, no_transit: frozenset[str], name: Callable[[str], str]
) -> tuple[str, ...]:
    """Return the best paths from a node to the exits, and after them those over reserves, which are marked."""
    reserves = {(arc.origin, arc.head) for arc in arcs if arc.is_reserve}
    regular = find_paths([arc for arc in arcs if not arc.is_reserve], source, no_transit=no_transit)
    best = find_paths(arcs, source, no_transit=no_transit) if reserves else []
    shown = [" -> ".join(map(name, path)) for path in regular]
    shown += [" -> ".join(map(name, path)) + OVER_RESERVE for path in best if not reserves.isdisjoint(pairwise(path))]
    return tuple(shown)


def _may_have_mail(node: NodeRecord, class_id: str, routes_digest: str) -> bool:
    """Return True if another node has the same routes as this one, or has lately had mail of a class."""
    return node.info.routes_digest == routes_digest or any(item.class_id == class_id for item in node.load.classes)


def _judge_tiers(working: Sequence[Tier], cost_max: int, *, was_late: bool) -> dict[Tier, TierState]:
    """Label the working tiers (exits of equal cost, cheapest first) as first choice, taking overflow, or spare.

    Mail may overflow up to `cost_max`. If the backlog `was_late` a moment ago, the second tier still shows overflow.
    """
    states = dict.fromkeys(working[:1], TierState.FIRST)
    for tier in working[1:]:
        has_had_overflow = was_late and tier is working[1] and not tier.is_backup
        states[tier] = TierState.OVERFLOW if tier.cost <= cost_max or has_had_overflow else TierState.STANDBY
    return states


def _list_awaited(decided: DecidedCase) -> tuple[Hop, ...]:
    """Return the exits, here and at other nodes, by which a waiting message can leave, sorted by hop id."""
    own = [link for tier in decided.tiers_in_use for link in tier.exits]
    exits = {link.hop for link in own if link.in_service and link.capacity_mps(decided.context.now)}
    return tuple(sorted(exits.union(*decided.paths.values()), key=lambda hop: hop.id))


def _spread(load_mps: float, relays: Sequence[str]) -> dict[str, float]:
    """Divide a load evenly among some nodes."""
    return {relay: load_mps / len(relays) for relay in relays}
