"""The routing engine: measurements and gossip in, decisions with reasons out. Pure: `now` and `rng` are arguments.

    router.adjacency     this node's links: breakers, estimators, probes, advertisements
    router.backlog       undelivered mail here and at the neighbours
    router.topology      this node's links and the link-state database as a graph
    router.ranks         distances to the exits
    router.flow          bound, bottleneck, paths (networkx)
    router.plan_input    links and demands of the database, as input of the plan
    router.plan          the plan: a flow with the least delay
    router.plan_refresh  keeps the plan current, off the message path
    router.forwarding    the rule, per message
    router.class_views   what the rule reads of a class: built when ranks change
    router.refusals      mail that hops refuse although they answer
    router.host_replies  what follows from refusals and limits of hosts
    router.explanations  answers for people; `candidates` judges each link, `whatif` forecasts

Callers ask only when a slot may be free, so that mail is not assigned early. Ranks are computed again only when
membership, policy, a state or a weight changed: never because of load or latency.
"""

from __future__ import annotations

import random
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from gossip.linkstate import LinkState, Load, NodeId, Snapshot
from router.choice.backlog import Backlogs
from router.choice.class_views import ClassViews
from router.choice.forwarding import NO_PATH, OVER_RATE, PLANNED, PLANNED_PEER, TRIAL, ClassView, ForwardingRule
from router.choice.host_replies import HostReplies
from router.decision import (
    AttemptOutcome,
    Decision,
    ExitHop,
    Explanation,
    Hop,
    HopKind,
    HopState,
    MailFacts,
    Pin,
    RouteQuery,
    RouteRow,
    RoutingChanges,
    Standing,
)
from router.explain.explanations import Explanations
from router.explain.user_graph import UserGraphs
from router.explain.whatif import Hypothesis, WhatIfAnswer
from router.links.adjacency import Adjacency
from router.links.cluster_limits import ClusterLimits
from router.links.measured_link import HEADROOM_FULL, MeasuredLink
from router.links.refusals import Refusals
from router.planning.graph_copy import MeshGraph
from router.planning.plan_refresh import Planning
from router.policy import DIRECT_PREFIX, RouteRule, RouteTable
from router.settings import RouterSettings


class RoutingEngine:
    """The routing state of one node. Not thread-safe."""

    def __init__(
        self,
        *,
        node_id: str,
        node_name: str,
        table: RouteTable,
        exits: Sequence[ExitHop],
        settings: RouterSettings,
        rng: random.Random,
        now: float,
        tags: Sequence[str] = (),
    ) -> None:
        """`tags`: of this node."""
        self._node_id = NodeId(node_id)
        self.planning = Planning(node_id)
        self._adjacency = Adjacency(table, exits, settings, rng, now, tags=tags)
        self.limits = ClusterLimits(self._node_id, self._adjacency.get)
        self._backlogs = Backlogs(settings.backlog_fresh_s)
        self.headroom_permille = HEADROOM_FULL
        """How much more this node can take, for its advertisement."""
        self._forwarding = ForwardingRule(node_id, settings, self._backlogs)
        self.refusals = Refusals()
        """While this is true, queries must identify their mail."""
        self._views = ClassViews(self._node_id, table, self._adjacency, self._backlogs, self.refusals)
        self._replies = HostReplies(self._views, self._adjacency, self.refusals, self.limits)
        self._graphs = UserGraphs(node_id, node_name, self._views, self._adjacency)
        self._explanations = Explanations(
            self._node_id,
            node_name,
            self._views,
            self._adjacency,
            self._backlogs,
            self._forwarding,
            self.planning,
            self.limits,
        )

    def reconfigure(
        self,
        rules: Sequence[RouteRule],
        exits: Sequence[ExitHop],
        now: float,
        *,
        tags: Sequence[str] = (),
        anew: Collection[Hop] = (),
    ) -> RoutingChanges:
        """Replace routes, exits and tags. `anew`: exits that now stand for another server.

        Stored mail of a removed class has no exit here: its store must give it another class. The caller also removes
        pins and drains of removed classes and hops. Classes with a new exit are woken.
        """
        table = RouteTable(rules)
        added = self._adjacency.reconfigure(table, exits, now, tags=tags, anew=anew)
        self._views.take_routes(table)
        self.refusals.clear()  # with another password or address they may accept mail now
        self.limits.try_again(now)
        self._replies.share_limits()
        names = {hop.id for hop in added}
        woken = tuple(sorted(name for name, wanted in self._views.classes.items() if names.intersection(wanted.exits)))
        return RoutingChanges(woken=woken, routes_changed=True, links_changed=True)

    @property
    def draining(self) -> bool:
        """This node is leaving: its mail goes to peers as readily as to exits, and it advertises no headroom."""
        return self._forwarding.draining

    @draining.setter
    def draining(self, draining: bool) -> None:
        self._forwarding.draining = draining
        self._views.forget()

    @property
    def pins(self) -> Mapping[str, Pin]:
        """Class id -> pin; one may be over and not yet forgotten."""
        return self._views.pins

    # -- news ----------------------------------------------------------------------------------------------------------

    def apply(self, snapshot: Snapshot, now: float) -> RoutingChanges:
        """Apply a changed database: add links to new peers, and read the peers' backlogs and reports."""
        left = {node.node_id for node in self._views.snapshot.nodes} - {node.node_id for node in snapshot.nodes}
        for node_id in left:
            self._backlogs.forget(node_id)
        reranked = self._views.update_topology(snapshot)
        self._forwarding.count_nodes(len(snapshot.nodes))
        others = [node for node in snapshot.nodes if node.node_id != self._node_id]
        met = self._adjacency.meet(self._node_id, snapshot, now)
        for node in others:
            self._backlogs.hear_gossip(node.node_id, node.load, now - node.load_age_s)
        transitions = self._adjacency.hear_reports(others, now)
        limited = self.limits.hear(self._adjacency.revealed, now) if self._adjacency.revealed else False
        self._replies.share_limits()
        woken: tuple[str, ...] = ()
        if reranked or met:
            self._views.forget()
            woken = self._views.take_reached(now)
        elif transitions:
            self._views.reweigh(now, [change.hop for change in transitions])
        news = met or limited or bool(transitions)
        return RoutingChanges(transitions, woken=woken, routes_changed=True, links_changed=news, limits_changed=limited)

    def peer_session(self, node_id: str, up: bool, now: float) -> RoutingChanges:
        """The gossip session with a peer began or was lost: the fast path of failure detection."""
        return self._after(self._adjacency.note_session(node_id, up, now), now)

    def set_backlog(self, class_id: str, count: int, oldest_s: float = 0) -> None:
        """Set the number of messages of a class that this node stores."""
        self._backlogs.set_own(class_id, count, oldest_s)

    def note_arrivals(self, counts: Mapping[str, int], now: float) -> None:
        """Messages that clients submitted since the last call, by class: the demand that is planned for."""
        self._backlogs.note_arrivals(
            {name: count for name, count in counts.items() if not name.startswith(DIRECT_PREFIX)}, now
        )

    def hear_backlog(self, node_id: str, backlogs: Mapping[str, int], now: float) -> None:
        """Record the backlog that a peer named in an acknowledgement."""
        self._backlogs.hear_acknowledgement(node_id, backlogs, now)

    def ensure_class(self, class_id: str) -> None:
        """Add a class by its id. One of direct delivery gets its link with its first decision."""
        self._views.ensure_class(class_id)

    def is_too_large(self, class_id: str) -> bool:
        """No exit of its route takes mail of the class: it can never leave."""
        return self._views.find_class(class_id).too_large

    # -- orders --------------------------------------------------------------------------------------------------------

    def drain_hop(self, hop: Hop, reason: str, now: float) -> RoutingChanges:
        """Start nothing new on a hop, by order of the operator."""
        return self._after(self._adjacency.drain(hop, reason, now), now)

    def undrain_hop(self, hop: Hop, reason: str, now: float) -> RoutingChanges:
        """It may be used again, after a trial."""
        return self._after(self._adjacency.undrain(hop, reason, now), now)

    def find_pin_fault(self, class_id: str, hop: Hop, now: float) -> str:
        """Why a class cannot be pinned to a hop; empty if it can."""
        self._views.ensure_class(class_id)
        if class_id not in self._views.classes:
            return f"there is no class {class_id!r} here; there are: {', '.join(sorted(self._views.classes)) or 'none'}"
        view = self.view(class_id, now)
        if (refusal := view.refused.get(hop)) is not None:
            return f"the route's policy keeps {class_id} from {hop.id}: {refusal}"
        exits = [edge.hop.id for edge in view.exits]
        if hop.kind is not HopKind.PEER and hop.id not in exits:
            return f"{hop.id} is no exit of the class {class_id} here; there are: {', '.join(exits) or 'none'}"
        return "" if self._adjacency.get(hop) is not None else f"there is no {hop.id} here"

    def pin(self, class_id: str, hop: Hop, until: float, now: float) -> RoutingChanges:
        """Send all mail of the class to this hop until `until`; it waits while the hop is down."""
        self._views.ensure_class(class_id)
        self._views.pins[class_id] = Pin(hop, until)
        self._views.forget_class(class_id)
        return RoutingChanges(routes_changed=True, woken=(class_id,))

    def unpin(self, class_id: str, now: float) -> RoutingChanges:
        """Let the forwarding rule decide again."""
        if self._views.pins.pop(class_id, None) is None:
            return RoutingChanges()
        self._views.forget_class(class_id)
        return RoutingChanges(routes_changed=True, woken=(class_id,))

    # -- deciding ------------------------------------------------------------------------------------------------------

    def pick(self, query: RouteQuery, now: float) -> tuple[Hop | None, str]:
        """Where a message goes now, or None to hold, and the rule that decided."""
        view = self._views.of(query.class_id, now)
        if query.mail is not None:
            trial = self._replies.find_trial(query, view, now)
            if trial is not None:
                return trial.hop, TRIAL
            query = self._replies.without_refusing(query, view, now)
        edge, rule = self._choose(query, view, now)
        if edge is None and rule is OVER_RATE and query.mail is not None:
            edge = self.limits.find_other_sender(view.exits, query.mail)
            rule = rule if edge is None else TRIAL
        if edge is None and rule is NO_PATH:
            self._views.note_stranded(query.class_id)
        return (edge.hop if edge is not None else None), rule

    def free_slots(self, hop: Hop, now: float) -> int:
        """Further transactions that may begin with a hop now."""
        edge = self._adjacency.get(hop)
        return edge.free_slots(now) if edge is not None else 0

    def has_alternative(self, class_id: str, tried: Collection[Hop], now: float, *, trace: Sequence[str] = ()) -> bool:
        """True if another exit could take a message of the class: one here, or that of a relay not in its `trace`."""
        view = self.view(class_id, now)
        if any(edge.usable and edge.hop not in tried for edge in view.exits):
            return True
        return any(self._forwarding.find_other_exits(view, tried, trace))

    def standing(self, hop: Hop, class_id: str, mail: MailFacts, since: float, now: float) -> Standing:
        """What a hop that refused a message at `since` did with the mail of others after it."""
        return self._replies.standing(hop, class_id, mail, since, now)

    def _choose(self, query: RouteQuery, view: ClassView, now: float) -> tuple[MeasuredLink | None, str]:
        preferred = self._adjacency.get(query.prefer) if query.prefer is not None else None
        return self._forwarding.choose(query, view, preferred, now, self.planning.of_class(query.class_id))

    def view(self, class_id: str, now: float) -> ClassView:
        """What the rule reads for every message of a class: for other rules to compare with."""
        return self._views.of(class_id, now)

    @property
    def backlogs(self) -> Backlogs:
        """Undelivered mail here and at the neighbours; for reading only."""
        return self._backlogs

    def decide(self, query: RouteQuery, now: float) -> Decision:
        """The same choice, with every link of this node as a candidate and its verdict. Not for every message."""
        view = self.view(query.class_id, now)
        chosen, rule = self._choose(query, view, now)
        return self._explanations.describe(query, chosen, rule, now)

    def burst(self, hop: Hop, rule: str, now: float) -> int:
        """For how many messages with the same query an answer of `pick` holds, if they are there at the same time."""
        edge = self._adjacency.get(hop)
        return edge.burst(now) if edge is not None and rule in (PLANNED, PLANNED_PEER) else 1

    def begin(
        self, hop: Hop, class_id: str, now: float, size_bytes: int = 0, message: str = "", count: int = 1
    ) -> None:
        """A transaction starts on a hop, or a `burst` of them: each takes a slot."""
        if self.refusals:
            self.refusals.begin_trial(hop, class_id, message, now)
        edge = self._adjacency.get(hop)
        if edge is None:  # a user's sink chose it
            edge = self._adjacency.add(hop, hop.id, now)
            self._views.forget()
        edge.begin(now, size_bytes, count)
        self._adjacency.use(edge)
        plan = self.planning.of_class(class_id)
        if plan is not None:
            plan.note(None if edge.exit else hop.name, now, count)

    def record(self, outcome: AttemptOutcome, class_id: str, now: float) -> RoutingChanges:
        """An attempt or a probe ended."""
        changes = self._after(self._adjacency.record(outcome, now), now)
        return changes if outcome.mail is None else self._replies.learn(outcome, class_id, changes, now)

    def record_accepted(
        self, hop: Hop, latencies_s: Sequence[float], size_bytes: int, began: float, now: float
    ) -> bool:
        """A hop accepted messages, of which the first `began` then. False: one may be news, so `record` each."""
        edge = self._adjacency.get(hop)
        if edge is None or began < edge.began_at or not edge.steady or self.refusals:
            return False
        edge.record_accepted(latencies_s, size_bytes, now)
        return True

    # -- time ----------------------------------------------------------------------------------------------------------

    def next_timer(self, now: float) -> float | None:
        """When `on_timer` has something to do at the latest; None = nothing foreseen."""
        ends = [pin.until for pin in self._views.pins.values()]
        return min((at for at in (self._adjacency.next_timer(), *ends) if at is not None), default=None)

    def on_timer(self, now: float) -> RoutingChanges:
        """Try links that were down long enough, and update weights and advertisements that drifted."""
        transitions, drifted = self._adjacency.on_timer(now)
        reweighted = self._views.on_timer(now)
        reweighted |= bool(transitions) and self._views.reweigh(now, [change.hop for change in transitions])
        over = self._forget_pins(now)
        changed = not all(change.quiet for change in transitions)
        routes_changed = changed or reweighted or bool(over)
        changes = RoutingChanges(
            transitions, woken=over, routes_changed=routes_changed, links_changed=changed or drifted
        )
        return self._replies.on_timer(changes, now)

    def probes_due(self, now: float) -> tuple[Hop, ...]:
        """Hops to probe now; each is marked as being probed until its outcome is recorded."""
        return self._adjacency.take_probes(now)

    # -- the plan ------------------------------------------------------------------------------------------------------

    def begin_plan(self, now: float) -> bool:
        """True if a new plan is due or under way: call `plan_step` until it returns False."""
        return self.planning.begin(self._views.topology, self._views.classes, now)

    def plan_step(self, now: float) -> bool:
        """A millisecond or so of work on the plan; True if there is more."""
        return self.planning.step(now)

    # -- showing -------------------------------------------------------------------------------------------------------

    def links(self, now: float) -> tuple[LinkState, ...]:
        """This node's links for an advertisement, sorted by hop id. Classes that an exit refuses are left out."""
        links = self._adjacency.links(now)
        if not self.refusals:
            return links
        refused = {(hop.id, class_id) for hop, class_id, _ in self.refusals.all()}
        return tuple(
            replace(link, classes=tuple(name for name in link.classes if (link.hop, name) not in refused))
            for link in links
        )

    def edges(self) -> list[MeasuredLink]:
        """This node's links, read-only, for metrics. There can be ten thousand: do not compute all scores at once."""
        return list(self._adjacency.all())

    def describe(self, hop: Hop) -> str:
        """Its id, for people: a peer's with the name of the node."""
        edge = self._adjacency.get(hop)
        return f"{hop.kind}:{edge.label}" if edge is not None and not edge.exit else hop.id

    def load(self, now: float) -> Load:
        """This node's backlogs for an advertisement."""
        headroom = 0 if self.draining else self.headroom_permille
        return Load(headroom_permille=headroom, classes=self._backlogs.load())

    def state_of(self, hop: Hop) -> HopState | None:
        """State of the link to a hop; None without a link."""
        edge = self._adjacency.get(hop)
        return edge.breaker.state if edge is not None else None

    @property
    def class_ids(self) -> list[str]:
        """Of the routing table, sorted."""
        return sorted(self._views.classes)

    def row(self, class_id: str, now: float) -> RouteRow:
        """The decision that a fresh message of the class would get."""
        exits = self._views.find_class(class_id).exits
        return RouteRow(class_id, exits, self.decide(RouteQuery(class_id), now), self._backlogs.here(class_id))

    def rows(self, now: float) -> tuple[RouteRow, ...]:
        """The routing table."""
        return tuple(self.row(class_id, now) for class_id in self.class_ids)

    def explain(self, query: RouteQuery, now: float) -> Explanation:
        """The decision with bound, bottleneck and alternatives. Walks the graph: not for every message."""
        return self._explanations.explain(self.decide(query, now), now)

    def graph(self, class_id: str, now: float) -> MeshGraph:
        """Return a read-only graph of the links that may carry mail of a class; of any class if `class_id` is empty."""
        return self._graphs.get(class_id, now)

    def what_if(
        self,
        hypothesis: Hypothesis,
        now: float,
        *,
        load_mps: float | None = None,
        at: Sequence[str] = (),
        offered_mps: Mapping[str, Mapping[str, float]] | None = None,
    ) -> tuple[WhatIfAnswer, ...]:
        """Where the mail of each class would go, now and after the changes. Walks the graph: not for every message.

        `load_mps`: of each class, spread evenly over the relays `at` (node ids; none = all that do not drain); None =
        as much as they can deliver now. `offered_mps`: instead of both, class id -> node id -> messages a second.
        Classes of single domains are left out.
        """
        return self._explanations.what_if(hypothesis, now, load_mps=load_mps, at=at, offered_mps=offered_mps)

    # -- private -------------------------------------------------------------------------------------------------------

    def _after(self, changes: RoutingChanges, now: float) -> RoutingChanges:
        """Ways may have opened or closed."""
        if changes.transitions or changes.opened:
            self._views.reweigh(now, {*(change.hop for change in changes.transitions), *changes.opened})
        return changes

    def _forget_pins(self, now: float) -> tuple[str, ...]:
        """Remove expired pins; returns their classes."""
        over = tuple(class_id for class_id, pin in self._views.pins.items() if now >= pin.until)
        for class_id in over:
            del self._views.pins[class_id]
            self._views.forget_class(class_id)
        return over
