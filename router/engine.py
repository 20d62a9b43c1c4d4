"""Provides `RoutingEngine`, which chooses next hops from this node's measurements and from gossip. It does no I/O.

    links.adjacency        this node's links: breakers, estimators, probes and advertisements
    domains                which domains are remembered and advertised
    refusals               what follows when an exit refuses a message
    limits                 the rates, quotas and connections that next hops allow
    planning.topology      the cluster as a networkx graph, and the ranks: distances from the exits
    planning.flow          maximum flow, bottleneck and best paths
    planning.ways          the neighbours that bring mail nearer to each exit
    choice.backlog         undelivered mail here and at the other relays
    choice.room            how much mail a relay takes from each neighbour
    choice.class_views     the links and ways of each class, rebuilt when the graph changes
    choice.held_exits      the exits that refuse mail
    choice.lines           how long the mail of a class waits, and when it overflows to a dearer `choice.tier`
    choice.shares          the mail that is owed to smart hosts with a promised share
    choice.rivals          the exits that a class leaves to other classes
    choice.eligible        the hops that one message may not use, each with its reason
    choice.forwarding      the rule that chooses among the remaining hops
    explain                explanations, forecasts and the graph for users

Callers ask only when a slot may be free, so that mail is not assigned early. Paths are computed again only when
membership, policy, or the state, weight or fullness of a link has changed. Callers change the parts through
the methods of the engine, so that a simulation can record and replay the calls.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace

from gossip.linkstate import LinkState, Load, NodeId, Snapshot, TakenConnections
from router.choice.backlog import Backlogs
from router.choice.class_view import ClassView
from router.choice.class_views import ClassViews
from router.choice.direct import DirectRule, find_mx_link
from router.choice.eligible import Eligible, find_eligible, is_ordered
from router.choice.flow import Neighbour
from router.choice.forwarding import Choice, ForwardingRule
from router.choice.held_exits import HeldExits
from router.choice.refused_mail import blame_holds, choose_same_exit
from router.choice.rivals import Rivals
from router.choice.room import Rooms
from router.decision import (
    ACCEPTED,
    MX,
    NO_CHANGES,
    NO_ERRAND,
    AttemptOutcome,
    Decision,
    Errand,
    ExitHop,
    Explanation,
    Hop,
    HopKind,
    HopState,
    Pin,
    Room,
    RouteQuery,
    RouteRow,
    RoutingChanges,
    Rule,
)
from router.domains import Domains
from router.explain.explanations import Explanations
from router.explain.user_graph import UserGraphs
from router.links.adjacency import Adjacency
from router.links.breaker import Breaker
from router.links.cluster_limits import ClusterLimits
from router.links.measured_link import HEADROOM_FULL, MeasuredLink
from router.planning.graph_copy import MeshGraph
from router.planning.topology import Topology
from router.policy import DIRECT_PREFIX, RouteRule, RouteTable
from router.reading import About
from router.refusals import Refusal, is_firm
from router.settings import RouterSettings
from router.sites.naming import SitePolicy
from router.sites.sites import Sites
from router.waiting import Obstacle, WaitReason


class RoutingEngine:
    """Holds the routing state of one node, and chooses the next hop of each message. It is not thread-safe."""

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
        """Create an engine without measurements. `tags` are this node's own."""
        self._node_id = NodeId(node_id)
        self._adjacency = Adjacency(table, exits, settings, rng, now, tags=tags)
        self.limits = ClusterLimits(self._node_id, self._adjacency)
        self.limits.configure(exits, now)
        self.backlogs = Backlogs()
        topology = Topology()
        self._rooms = Rooms(self.backlogs, topology)
        self.headroom_permille = HEADROOM_FULL
        """How much room this node has for more mail, in thousandths.

        It is advertised, and peers send less as it falls.
        """
        self.departed: Collection[Hop] = ()
        """The peers that have left or were forgotten. Explanations leave them out while their links are down."""
        self._forwarding = ForwardingRule(node_id, settings, self.backlogs, self._rooms, now)
        self.refusals = HeldExits()
        """The record of which exits refuse which mail. Callers must not change it."""
        self.views = ClassViews(
            self._node_id, table, topology, self._adjacency, self.backlogs, self.refusals, self._forwarding
        )
        self._rivals = Rivals(self.views, self.backlogs, self._forwarding.lines)
        self._errands: dict[str, tuple[Hop, Errand]] = {}
        """For each class with tiers or shares, the hop that was last picked and why, until its attempt begins."""
        self.sites = Sites(settings)
        """The groups of MX hosts that domains share. Callers may only read them."""
        self.domains = Domains(self._adjacency, self.views, self.sites, self.backlogs)
        self._direct = DirectRule(node_id, self.sites, self.views, self._forwarding)
        self._graphs = UserGraphs(node_id, node_name, self.views, self._adjacency)
        self.explanations = Explanations(
            self._node_id, node_name, self.views, self._adjacency, self.backlogs, self._forwarding, self.limits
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
        """Replace the routes, the exits and this node's tags after a reload of the configuration.

        `anew` are the exits whose names now stand for a different server. The result asks for the deferred mail of each
        class with a new exit, or with one whose quota was full, to be retried. The caller must move stored mail of
        removed classes to other classes, and must remove the pins and drains of removed classes and hops.
        """
        table = RouteTable(rules)
        added = self._adjacency.reconfigure(table, exits, now, tags=tags, anew=anew)
        self.views.take_routes(table)
        refused = self.refusals.reconsider({item.hop for item in exits}.difference(anew))
        full = self.limits.configure(exits, now)
        names = {hop.id for hop in (*added, *full)}
        woken = refused | {name for name, wanted in self.views.classes.items() if names.intersection(wanted.exits)}
        return RoutingChanges(woken=tuple(sorted(woken)), routes_changed=True, links_changed=True, limits_changed=True)

    @property
    def draining(self) -> bool:
        """Whether this node is being emptied.

        Its mail then goes to peers as readily as to exits, and it advertises that it has no room for more.
        """
        return self._forwarding.draining

    @draining.setter
    def draining(self, draining: bool) -> None:
        self._forwarding.draining = draining
        self.views.forget()

    # -- news ----------------------------------------------------------------------------------------------------------

    def apply(self, snapshot: Snapshot, now: float) -> RoutingChanges:
        """Take in a new state of the gossip database: the members, their backlogs and their links."""
        reranked = self.views.update_topology(snapshot, now)
        self._forwarding.count_nodes(len(snapshot.nodes))
        others = [node for node in snapshot.nodes if node.node_id != self._node_id]
        met = self._adjacency.meet(self._node_id, snapshot, now)
        self.backlogs.hear_gossip(others)
        transitions = self._adjacency.hear_reports(others, now)
        limited = self.limits.hear(snapshot, now)
        woken: tuple[str, ...] = ()
        heard = self.refusals.hear(others, self._adjacency.get, now)
        if reranked or met or heard:
            self.views.forget()
            woken = self.views.take_reached(now)
        elif transitions:
            self.views.reweigh(now, [change.hop for change in transitions])
        news = met or limited or bool(transitions)
        return RoutingChanges(
            transitions,
            woken=tuple(sorted({*woken, *(name for item in heard for name in item.woken)})),
            routes_changed=True,
            links_changed=news or any(item.links_changed for item in heard),
            refusals=tuple(change for item in heard for change in item.refusals),
            limits_changed=limited,
        )

    def peer_session(self, node_id: str, up: bool, now: float) -> RoutingChanges:
        """Record that the gossip session with a peer began or was lost.

        This is the quickest way to detect a failure.
        """
        return self._after(self._adjacency.note_session(node_id, up, now), now)

    def set_wall_clock(self, wall: float, now: float) -> None:
        """Record that the monotonic time `now` is the Unix time `wall`, by which quotas are counted."""
        self.limits.set_wall_clock(wall, now)

    def restore_connections(self, known: Mapping[str, TakenConnections], listens_until: float) -> None:
        """Adopt the saved reports on the connections that smart hosts took (`WarmStart.restore`)."""
        self.limits.warm_start.restore(known, listens_until)

    def set_backlog(self, class_id: str, count: int) -> None:
        """Set the number of messages of a class that this node stores."""
        self.backlogs.set_own(class_id, count)

    def note_arrivals(self, counts: Mapping[str, int], now: float) -> None:
        """Record how many messages of each class clients have submitted since the last call.

        The rates are advertised for `what-if`, and for relays of earlier releases, which plan with them.
        """
        self.backlogs.note_arrivals(
            {name: count for name, count in counts.items() if not name.startswith(DIRECT_PREFIX)}, now
        )

    def tell_room(self, query: RouteQuery, waiting: int, now: float) -> Room:
        """Return what to tell the relay that has sent a message, of whose mail of that kind `waiting` messages wait."""
        self._forwarding.lines.note_behind(query, waiting)
        return self._rooms.tell(self.views.of(query.class_id, now), query.trace, waiting, now, urgent=query.urgent)

    def note_errand(self, class_id: str, source: Neighbour, errand: Errand, now: float) -> None:
        """Record that a neighbour's message is overflow or is owed to a share. Call this before it is routed."""
        view = self.views.of(class_id, now)
        if errand.cost_max > 0:
            self._forwarding.lines.note_overflowed(class_id, source, errand.cost_max)
        for hop in view.shares:
            if hop.id == errand.owed_to:
                self._forwarding.shares.add(view, hop, 1)

    def ensure_class(self, class_id: str) -> None:
        """Register the destination class with this id, unless it is known already or belongs to no route."""
        self.views.ensure_class(class_id)

    # -- orders --------------------------------------------------------------------------------------------------------

    def drain_hop(self, hop: Hop, reason: str, now: float) -> RoutingChanges:
        """Start no new transactions on a hop, because an operator is draining it."""
        return self._after(self._adjacency.order(hop, Breaker.drain, reason, now), now)

    def undrain_hop(self, hop: Hop, reason: str, now: float) -> RoutingChanges:
        """End the operator's drain of a hop. The hop is tested before it gets its full load again."""
        return self._after(self._adjacency.order(hop, Breaker.undrain, reason, now), now)

    def set_aside(self, hops: Sequence[Hop], now: float) -> RoutingChanges:
        """Send no mail to these smart hosts, which accept mail but do not deliver it, and use all others again."""
        returned = tuple(hop for hop in self.views.set_aside if hop not in hops)
        self.views.set_aside = tuple(hops)
        self.views.forget()
        return RoutingChanges(opened=returned, routes_changed=True, links_changed=True)

    def find_pin_fault(self, class_id: str, hop: Hop, now: float) -> str:
        """Return why a class cannot be pinned to a hop, or an empty string if it can."""
        self.views.ensure_class(class_id)
        if class_id not in self.views.classes:
            return f"there is no class {class_id!r} here; there are: {', '.join(sorted(self.views.classes)) or 'none'}"
        view = self.view(class_id, now)
        if (refusal := view.refused.get(hop)) is not None:
            return f"the route's policy keeps {class_id} from {hop.id}: {refusal}"
        if hop in view.set_aside:
            return f"{hop.id} is set aside by its canaries; `smtpmesh host undrain {hop.name}` brings it back"
        exits = [link.hop.id for link in view.exits]
        if hop.kind is not HopKind.PEER and hop.id not in exits:
            return f"{hop.id} is no exit of the class {class_id} here; there are: {', '.join(exits) or 'none'}"
        return "" if self._adjacency.get(hop) is not None else f"there is no link to {hop.id} here"

    def pin(self, class_id: str, hop: Hop, until: float, now: float) -> RoutingChanges:
        """Send all mail of a class to one hop until the time `until`. The mail waits while that hop is down."""
        self.views.ensure_class(class_id)
        self.views.pins[class_id] = Pin(hop, until)
        self.views.forget_class(class_id)
        return RoutingChanges(routes_changed=True, woken=(class_id,))

    def unpin(self, class_id: str, now: float) -> RoutingChanges:
        """Cancel the operator's order to send all mail of a class to one hop."""
        if self.views.pins.pop(class_id, None) is None:
            return NO_CHANGES
        self.views.forget_class(class_id)
        return RoutingChanges(routes_changed=True, woken=(class_id,))

    # -- deciding ------------------------------------------------------------------------------------------------------

    def pick(self, query: RouteQuery, now: float) -> tuple[Hop, Rule] | tuple[None, Obstacle]:
        """Return the next hop of a message and the rule that decided, or None and the reason why it must wait."""
        view = self.views.of(query.class_id, now)
        case, choice = self._choose(query, view, now, waits=True)
        if choice[0] is not None:
            if len(view.tiers) > 1 or view.shares:
                self._errands[query.class_id] = choice[0].hop, self._find_errand(case, choice[0], choice[1])
            return choice[0].hop, choice[1]
        reason = choice[1].reason
        if reason.is_in_line and not query.peers_only and not query.class_id.startswith(DIRECT_PREFIX):
            self._forwarding.lines.note_waiting(view, self.backlogs.count_waiting(query.class_id), now)
        if self.limits:
            if (excess := self.backlogs.count_excess(query.class_id, now)) > 0:
                tiers = view.list_in_use(self._forwarding.lines.find_cost_max(query, view, now))
                exits = [link for tier in tiers for link in self._forwarding.find_exits(case, tier)]
                self.limits.note_waiting(exits, query.recipients, excess, now)
            if reason is WaitReason.OVER_QUOTA:
                self.limits.note_over_quota(view.exits, query.recipients, urgent=query.urgent)
        if reason in (WaitReason.NO_PATH, WaitReason.EXITS_REFUSE):
            self.views.note_stranded(query.class_id)
        return choice

    def _find_errand(self, case: Eligible, link: MeasuredLink, rule: Rule) -> Errand:
        if link.exit:
            return Errand(overflow=rule == Rule.OVERFLOW)
        owed = self._forwarding.choose_owed(case) if rule == Rule.PROMISED else None
        cost_max = self._forwarding.lines.find_cost_max(case.query, case.view, case.now)
        return Errand(cost_max=cost_max, owed_to=owed[1].id if owed is not None else "")

    def free_slots(self, hop: Hop, now: float) -> int:
        """Return how many more transactions may begin with a hop now."""
        link = self._adjacency.get(hop)
        return link.free_slots(now) if link is not None else 0

    def extra_slots(self, hop: Hop) -> int:
        """Return how many transactions with a hop may be in flight beyond its connections, by pipelining."""
        link = self._adjacency.get(hop)
        return link.extra_slots if link is not None else 0

    def surplus(self, hop: Hop) -> int:
        """Return how many of the transactions in flight with a hop must share a connection with another one."""
        link = self._adjacency.get(hop)
        return max(0, link.inflight - link.window.size_max) if link is not None and link.pipelines else 0

    def note_pipelining(self, round_trips_s: Mapping[Hop, float]) -> None:
        """Record which hops accept pipelining on their busy connections, given with their round-trip times."""
        self._adjacency.note_pipelining(round_trips_s)

    def has_alternative(
        self, class_id: str, tried: Collection[Hop], now: float, *, trace: Sequence[str] = (), any_relay: bool = False
    ) -> bool:
        """Return True if an exit that was not `tried` could take a message, here or at a relay outside its `trace`.

        With `any_relay`, an exit that was tried from here counts if another relay reaches it.
        """
        view = self.view(class_id, now)
        if any(link.usable and link.hop not in tried for link in view.exits):
            return True
        if view.refusing and any(way.link.usable for way in view.find_ways(())):  # it may step back from a held exit
            return True
        return any(self._forwarding.find_other_exits(view, () if any_relay else tried, trace))

    def note_if_cut_off(self, class_id: str, now: float) -> bool:
        """Return True if all exits of a class have failed, even if one is being retried, and no peer leads to another.

        The class is then woken when it has a path again.
        """
        view = self.view(class_id, now)
        has_failed = bool(view.exits) and all(link.breaker.fault for link in (*view.exits, *view.fallbacks))
        if not has_failed or any(way.link.usable for way in view.find_ways(())):
            return False
        self.views.note_stranded(class_id)
        return True

    def _choose(self, query: RouteQuery, view: ClassView, now: float, *, waits: bool) -> tuple[Eligible, Choice]:
        """Filter the hops of a message, and choose among the rest. With `waits`, the message is a real one."""
        mx = None if query.peers_only else find_mx_link(view)
        further = self._direct.exclude(query, view, mx, now, waits=waits) if mx is not None else {}
        case = find_eligible(query, view, self.refusals, further, now)
        if mx is not None and (choice := self._direct.choose_way_around(query, view, mx, now)):
            return case, choice
        if query.stay_at is not None and (choice := choose_same_exit(case, query.stay_at, self.refusals)):
            return case, choice
        if len(view.wanted.exits) > 1 and len(self.views.classes) > 1 and not is_ordered(query, view, now):
            case = self._rivals.give_way(case)
        choice = self._forwarding.choose(case, self._adjacency.get(query.prefer) if query.prefer else None)
        if choice[0] is not None:
            return case, choice
        if mx is not None and mx.hop in further:
            return case, (None, self._direct.blame_site(case, mx, choice[1], waits=waits))
        return case, (None, blame_holds(case, choice[1], self.refusals))

    def view(self, class_id: str, now: float) -> ClassView:
        """Return the next hops that can take the mail of a class, with their distances from an exit.

        Simulations use this to compare other routing rules.
        """
        return self.views.of(class_id, now)

    def decide(self, query: RouteQuery, now: float) -> Decision:
        """Choose a next hop, and give the verdict on every link of this node. This is too slow for every message."""
        decision = self.explanations.describe(*self._choose(query, self.view(query.class_id, now), now, waits=False))
        shown = (item for item in decision.candidates if item.usable or item.hop not in self.departed)
        return replace(decision, candidates=tuple(self._direct.describe(item, now) for item in shown))

    def burst(self, hop: Hop, rule: Rule, query: RouteQuery, now: float) -> int:
        """Return how many messages with equal queries may be sent to `hop` at once without calling `pick` for each.

        `hop` and `rule` are what `pick` returned for the first of them.
        """
        link = self._adjacency.get(hop)
        if link is None or hop.kind is MX or rule not in (Rule.NEXT_IN_TURN, Rule.SHORTEST):
            return 1
        if (count := link.burst(now)) == 1 or (view := self.views.of(query.class_id, now)).shares:
            return 1
        room = self._forwarding.count_room(link, query, view, now) if view.neighbours else count
        return max(1, int(min(count, room)))

    def begin(
        self,
        hop: Hop,
        class_id: str,
        now: float,
        size_bytes: int = 0,
        message: str = "",
        count: int = 1,
        recipients: int = 1,
        source: Neighbour = ("", False),
    ) -> Errand:
        """Record that `count` transactions are starting on a hop, and return whether they are overflow or owed.

        They count against its limit until `record` is called. `recipients` is the number that each message has.
        `source` is the relay from which the messages have come, if any, and whether they are urgent.
        """
        link = self._adjacency.get(hop)
        if link is None:  # a user's sink chose it
            link = self._adjacency.add(hop, hop.id, now)
            self.views.forget()
        link.begin(now, size_bytes, count)
        if link.limiter is not None:
            for _ in range(count):
                link.limiter.begin(now, recipients)
        for _ in range(count) if hop.kind is MX else ():
            self.sites.begin(hop, recipients, now)
        self._adjacency.use(link)
        self._rooms.begin(link, class_id, source, count, now)
        self._forwarding.lines.note_begin(class_id, source, count)
        if class_id not in self._errands:
            return NO_ERRAND
        picked, errand = self._errands.pop(class_id)
        errand = errand if picked == hop else NO_ERRAND  # a user's sink may have chosen another hop
        view = self.views.of(class_id, now)
        self._forwarding.shares.note_begin(view, errand.owed_to or hop.id, count, from_clients=not source[0])
        return errand

    def record(self, outcome: AttemptOutcome, class_id: str, now: float) -> RoutingChanges:
        """Record the outcome of an attempt or a probe."""
        if not outcome.probe:
            self._rooms.end(
                outcome.hop, class_id, 1, outcome.kind is ACCEPTED, outcome.room, now, urgent=outcome.urgent
            )
        if outcome.hop.kind is MX and not outcome.probe:
            own = self.limits.limiters.get(outcome.hop)
            outcome = self.sites.record(outcome, now, domain_paused=own is not None and own.rate.paused_at is not None)
        outcome, limited = self.limits.record(outcome, now)
        changes = self._after(self._adjacency.record(outcome, now), now)
        if limited:
            changes = replace(
                changes, limits_changed=True, links_changed=changes.links_changed or bool(outcome.recipients_max)
            )
        return changes

    def record_accepted(
        self,
        hop: Hop,
        class_id: str,
        latencies_s: Sequence[float],
        size_bytes: int,
        began: float,
        now: float,
        room: Room | None = None,
        *,
        urgent: bool = False,
    ) -> bool:
        """Record that a hop accepted several messages, the first of which was begun at `began`.

        Return False, recording nothing, if they might change the link's state; the caller must then `record` each one.
        """
        link = self._adjacency.get(hop)
        if link is None or began < link.began_at or not link.steady:
            return False
        link.record_accepted(latencies_s, size_bytes, now)
        count = len(latencies_s)
        self._rooms.end(hop, class_id, count, count, room, now, urgent=urgent)
        if hop.kind is MX:
            self.sites.record_accepted(hop, count, began, now)
        return True

    # -- refusals ------------------------------------------------------------------------------------------------------

    def begin_trial(self, hop: Hop, class_id: str, sender: str, now: float) -> RoutingChanges:
        """Record that a message which a smart host has not refused before is being sent to it, in case it is held."""
        return self._after_refusals(self.refusals.begin_trial(hop, class_id, sender, now), class_id)

    def note_refused(self, hop: Hop, class_id: str, refusal: Refusal, now: float) -> RoutingChanges:
        """Record that a smart host has refused a message. Most 4yz replies count only if mail has another way."""
        view = self.view(class_id, now)
        other_relay = refusal.reading.about is About.ADDRESS and any(
            link.hop.name in view.beyond for link in view.neighbours
        )
        if not (is_firm(refusal.reading) or len(view.wanted.exits) > 1 or other_relay):
            return NO_CHANGES
        return self._after_refusals(self.refusals.note_refused(hop, class_id, refusal, now), class_id)

    def note_accepted(self, hop: Hop, class_id: str, sender: str, began: float, now: float) -> RoutingChanges:
        """Record that a smart host which has refused mail of a class accepted a message, sent at the time `began`."""
        return self._after_refusals(self.refusals.note_accepted(hop, class_id, sender, began, now), class_id)

    def _after_refusals(self, changes: RoutingChanges, class_id: str) -> RoutingChanges:
        if changes.routes_changed:
            self.views.forget_class(class_id)
        return changes

    # -- sites ---------------------------------------------------------------------------------------------------------

    def configure_sites(self, policy: SitePolicy) -> None:
        """Set the names and limits of sites (shared MX hosts). Until then each domain is a site of its own."""
        self.sites.configure(policy)

    def take_lookups(self) -> tuple[Hop, ...]:
        """Return the domains whose MX records are to be looked up now. Each must be answered with `locate`."""
        return self.sites.take_lookups()

    def locate(self, hop: Hop, hosts: Collection[str], now: float) -> None:
        """Record the names of the MX hosts of the domain `hop`, or that none were found."""
        self.sites.locate(hop, hosts, now)

    def next_turn(self, now: float) -> Hop | None:
        """Return the next domain whose waiting mail is to be offered a free connection, or None."""
        return self.sites.next_turn(now)

    def has_way_around(self, query: RouteQuery, now: float) -> bool:
        """Return True if a fallback host or another relay can take mail whose MX hosts refuse this relay's address."""
        return self._direct.has_way_around(query, self.view(query.class_id, now), now)

    # -- time ----------------------------------------------------------------------------------------------------------

    def next_timer(self, now: float) -> float | None:
        """Return the latest time at which `on_timer` must be called, or None if nothing is scheduled."""
        ends = [pin.until for pin in self.views.pins.values()]
        times = self._adjacency.next_timer(), self.limits.next_timer(), self._rooms.next_timer(), *ends
        return min((at for at in times if at is not None), default=None)

    def on_timer(self, now: float) -> RoutingChanges:
        """Retry the links that have been down long enough, and check the measurements for significant changes.

        The result says whether mail must be routed again, and whether a new advertisement is due.
        """
        transitions, drifted = self._adjacency.on_timer(now)
        reweighted = self.views.on_timer(now) | self.domains.on_timer(now)
        reweighted |= bool(transitions) and self.views.reweigh(now, [change.hop for change in transitions])
        drifted |= self.sites.on_timer(now)
        over = self._forget_pins(now)
        changed = not all(change.quiet for change in transitions)
        opened, advertise = self.refusals.on_timer(now)
        for class_id in opened:
            self.views.forget_class(class_id)
        routes_changed = changed or reweighted or bool(over or opened)
        changes = RoutingChanges(
            transitions,
            woken=over,
            routes_changed=routes_changed,
            links_changed=changed or drifted or advertise,
            slots_freed=self._rooms.on_timer(now),
        )
        return self.limits.on_timer(changes, now)

    def probes_due(self, now: float) -> tuple[Hop, ...]:
        """Return the hops to probe now. Each is marked as being probed until its outcome is recorded."""
        return self._adjacency.take_probes(now)

    # -- showing -------------------------------------------------------------------------------------------------------

    def links(self, now: float, *, any_domain: bool = False) -> tuple[LinkState, ...]:
        """Return this node's links for an advertisement, sorted by hop id.

        Classes that an exit refuses are left out, and so are all classes of an exit that is set aside. `any_domain`
        adds the domains whose links tell other relays nothing.
        """
        links = self.sites.mark_blocked(self._adjacency.links(now, any_domain=any_domain), now)
        if set_aside := {hop.id for hop in self.views.set_aside}:
            links = tuple(replace(link, classes=()) if link.hop in set_aside else link for link in links)
        exits_of = {name: self.views.find_class(name).exits for name in self.refusals.held_classes}
        return self.refusals.advertise(links, exits_of) if exits_of else links

    def measured_links(self) -> list[MeasuredLink]:
        """Return this node's links for metrics, to be read only.

        There can be ten thousand, so process them in parts.
        """
        return list(self._adjacency.all())

    @property
    def domain_answered_at(self) -> float:
        """When the MX hosts of a domain that has since been forgotten last answered."""
        return self._adjacency.domain_answered_at

    def link(self, hop: Hop) -> MeasuredLink | None:
        """Return this node's link to a hop, to be read only; None if there is none."""
        return self._adjacency.get(hop)

    def describe(self, hop: Hop) -> str:
        """Return a hop's id for display, with a peer's name in place of its node id."""
        link = self._adjacency.get(hop)
        return f"{hop.kind}:{link.label}" if link is not None and not link.exit else hop.id

    def load(self, now: float) -> Load:
        """Return this node's backlogs and its room for more mail, in the form in which they are advertised."""
        headroom = 0 if self.draining else self.headroom_permille
        limits, beat = self.limits.advertise(now)
        classes, full = self.backlogs.load(now, self._forwarding.lines.find_ages_s(now)), self.views.list_full()
        return Load(headroom_permille=headroom, classes=classes, limits=limits, beat=beat, full=full)

    def state_of(self, hop: Hop) -> HopState | None:
        """Return the state of the link to a hop, or None if there is no link."""
        link = self._adjacency.get(hop)
        return link.breaker.state if link is not None else None

    @property
    def class_ids(self) -> list[str]:
        """The ids of all classes in the routing table, sorted."""
        return sorted(self.views.classes)

    def row(self, class_id: str, now: float) -> RouteRow:
        """Return the routing table's row for a class: the decision that a new message would get."""
        exits = self.views.find_class(class_id).exits
        return RouteRow(class_id, exits, self.decide(RouteQuery(class_id), now), self.backlogs.here(class_id))

    def explain(self, query: RouteQuery, now: float) -> Callable[[], Explanation]:
        """Return a function, for any thread, that gives a decision with the maximum flow, its bottleneck and paths."""
        return self.explanations.explain(self.decide(query, now), now)

    def graph(self, class_id: str, now: float) -> MeshGraph:
        """Return a read-only graph of the links that may carry mail of a class; of any class if `class_id` is empty."""
        return self._graphs.get(class_id, now)

    # -- private -------------------------------------------------------------------------------------------------------

    def _after(self, changes: RoutingChanges, now: float) -> RoutingChanges:
        """Discard the cached routes over links that `changes` reports as opened or closed, and return `changes`."""
        if changes.transitions or changes.opened:
            self.views.reweigh(now, {*(change.hop for change in changes.transitions), *changes.opened})
        return changes

    def _forget_pins(self, now: float) -> tuple[str, ...]:
        """Remove the expired pins, and return their classes."""
        over = tuple(class_id for class_id, pin in self.views.pins.items() if now >= pin.until)
        for class_id in over:
            del self.views.pins[class_id]
            self.views.forget_class(class_id)
        return over
