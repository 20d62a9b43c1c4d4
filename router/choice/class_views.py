"""Finds and caches the links that can take the mail of each class, with their distances from an exit. It does no I/O.

A `ClassView` is built when the first message of a class needs it. It is built again only after a change of membership,
policy, or a link's state, weight or fullness. When an exit of this node opens or closes, only
the classes that use it are affected, because there can be thousands of exits and classes.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cache, partial

from gossip.linkstate import NodeId, Snapshot
from router.choice.backlog import Backlogs
from router.choice.class_view import ClassView
from router.choice.forwarding import ForwardingRule
from router.choice.held_exits import HeldExits
from router.choice.tier import Tier
from router.decision import Ban, Hop, HopKind, Pin
from router.links.adjacency import PER_LINK_S, Adjacency
from router.links.measured_link import MeasuredLink
from router.planning.topology import Arc, Topology, by_ends, measured_arcs
from router.planning.ways import Search
from router.policy import ANY_WAY, DIRECT_PREFIX, DestinationClass, PolicyRefusal, RoutePolicy, RouteTable, Terms
from router.reading import About
from router.waiting import Obstacle, WaitReason

CLOSED_WEIGHT = math.inf, False
"""The routing weight that is recorded for a link that is out of use.

It is constant because the link's measurements keep changing as they age, which must not cause routes to be recomputed.
"""
CLASSES_MAX = 10_000
"""Most destination classes whose views are cached, and most that are remembered as having no path."""
SEARCHES_MAX = 256
"""Most searches for paths that are remembered. Each trace may need its own."""
FULL_PER_MEMBER_S = 0.01
"""Paths follow the full links of other relays at most once in this time multiplied by the number of members."""


class ClassViews:
    """Keeps a node's destination classes and graph of the cluster, and caches the usable next hops of each class."""

    def __init__(
        self,
        node_id: NodeId,
        table: RouteTable,
        topology: Topology,
        adjacency: Adjacency,
        backlogs: Backlogs,
        refusals: HeldExits,
        forwarding: ForwardingRule,
    ) -> None:
        self._forwarding = forwarding
        self._node_id, self._adjacency, self._backlogs = node_id, adjacency, backlogs
        self.refusals, self.topology = refusals, topology
        self.pins: dict[str, Pin] = {}
        """The operator's orders to send all mail of a class to one hop, by class id. Some may have expired."""
        self.set_aside: tuple[Hop, ...] = ()
        """The smart hosts that no mail may use, at any relay. Call `forget` after a change."""
        self._weights: dict[Hop, tuple[float, bool]] = {}
        """The last known weight of each of this node's links and whether it was full, or `CLOSED_WEIGHT`."""
        self._searches: dict[frozenset[str], Search] = {}
        """The paths from this node to the other relays, for each set of relays that mail may not enter."""
        self.searches = self.links_filled = 0
        """How often the graph has been searched for paths, and how often a link of this node has become full."""
        self._reweigh_at = -math.inf
        self._peers: tuple[list[MeasuredLink], list[Arc]] | None = None
        """A cache of this node's links to other relays, and of the usable ones as `Arc` values; None if outdated."""
        self._peers_by_id: dict[str, MeasuredLink] = {}
        self._widened_at = -math.inf
        """When the paths last followed the full links of other relays."""
        self._views: dict[str, ClassView] = {}
        self._leaving_by: dict[Hop, set[str]] = {}
        """For each exit, the ids of the classes whose cached `ClassView` must be discarded when that exit changes."""
        self._stranded: set[str] = set()
        """The classes whose mail was deferred because no path existed."""
        self.take_routes(table)

    def __len__(self) -> int:
        return len(self._views)

    def take_routes(self, table: RouteTable) -> None:
        """Replace the routes and their classes."""
        self._table = table
        self.topology.routes_digest = table.digest()
        self._delivers_direct = any(rule.direct for rule in table.rules)
        self.classes = {wanted.class_id: wanted for wanted in table.classes()}
        self._weights = {}
        self._stranded.clear()
        self.forget()

    @property
    def snapshot(self) -> Snapshot:
        """The link-state database from which the graph of the cluster was last updated."""
        return self.topology.snapshot

    def update_topology(self, snapshot: Snapshot, now: float) -> bool:
        """Update the graph of the cluster from a new link-state database.

        Return True if any path may have changed. The caller must then call `forget`.
        """
        return bool(self.topology.update(snapshot) - {self._node_id}) or self._follows_full_links(now)

    def _follows_full_links(self, now: float) -> bool:
        """Return True if links of other relays have become full or ceased to be, and it is time to act on that."""
        filled = self.topology.filled
        filled.discard(self._node_id)
        if not filled or now < self._widened_at + FULL_PER_MEMBER_S * len(self.topology.members):
            return False
        filled.clear()
        self._widened_at = now
        return True

    def forget(self) -> None:
        """Discard the cached `ClassView` of every class, because any distance from an exit may have changed."""
        self._peers = None
        self._searches.clear()
        self._views.clear()
        self._leaving_by.clear()

    def forget_class(self, class_id: str) -> None:
        """Discard the cached `ClassView` of one class, because its links may have changed."""
        self._views.pop(class_id, None)

    # -- classes -------------------------------------------------------------------------------------------------------

    def ensure_class(self, class_id: str) -> None:
        """Register the destination class with this id, unless it is known already or belongs to no route."""
        if class_id not in self.classes and (found := self._table.find_class(class_id)) is not None:
            self.classes[class_id] = found

    def find_class(self, class_id: str) -> DestinationClass:
        """Return the class with this id, or a class without exits if no route has it."""
        self.ensure_class(class_id)
        return self.classes.get(class_id) or DestinationClass(class_id, ())

    def forget_domains(self, removed: Iterable[Hop], has_mail: Callable[[str], bool]) -> set[str]:
        """Forget some removed links, and the classes of domains without a link, mail or pin. Return their ids."""
        links = self._adjacency
        unlinked = self.classes.keys() - links.domains.keys() - links.standing.keys() - self.pins.keys()
        idle = {name for name in unlinked if name.startswith(DIRECT_PREFIX) and not has_mail(name)}
        hops = {*removed, *(Hop.parse(hop_id) for name in idle for hop_id in self.classes.pop(name).exits)}
        for hop in hops:
            self._weights.pop(hop, None)
            for class_id in self._leaving_by.pop(hop, ()):
                self.forget_class(class_id)
        self._stranded -= idle
        return {hop.id for hop in hops}

    # -- ways ----------------------------------------------------------------------------------------------------------

    def note_stranded(self, class_id: str) -> None:
        """Remember that a class has no path, so that its mail is retried when one appears."""
        if len(self._stranded) < CLASSES_MAX:
            self._stranded.add(class_id)

    def take_reached(self, now: float) -> tuple[str, ...]:
        """Return the classes that had no path to an exit and now have one through another relay.

        They are no longer remembered as lacking a path, so each is returned only once.
        """
        if not self._stranded or not self._read_peers(now)[1]:
            return ()
        reached = [name for name in self._stranded if self._is_reached(name, now)]
        self._stranded.difference_update(reached)
        return tuple(sorted(reached))

    def _is_reached(self, class_id: str, now: float) -> bool:
        """Return True if a usable peer leads to an exit of this class. The cheap test for exits comes first."""
        elsewhere = self._exits_elsewhere(self.find_class(class_id))
        return bool(elsewhere) and any(way.link.usable for way in self.of(class_id, now).find_ways(()))

    # -- weights -------------------------------------------------------------------------------------------------------

    def reweigh(self, now: float, hops: Collection[Hop] | None = None) -> bool:
        """Discard each cached `ClassView` that depends on a link that has opened, closed or changed its routing weight.

        Return True if any link has changed in that way. Only the links to `hops` are checked, or those to peers and
        configured exits if `hops` is None. A dead hop that is retried and fails again does not count as changed.
        """
        changed, weights, links = False, self._weights, self._adjacency
        for link in links.standing.values() if hops is None else filter(None, map(links.get, hops)):
            weight = (link.weight(now), link.is_full(now)) if link.open else CLOSED_WEIGHT
            before, weights[link.hop] = weights.get(link.hop), weight
            if weight == before or (before is None and hops is None):
                continue  # a link that a full scan sees for the first time has not changed
            changed = True
            self.links_filled += weight[1] and not (before is not None and before[1])
            if link.exit:
                for class_id in self._leaving_by.pop(link.hop, ()):
                    self.forget_class(class_id)
            else:
                self.forget()
        return changed

    def on_timer(self, now: float) -> bool:
        """Check whether the routing weight of any link has changed with time, and return True if so.

        The more links there are, the less often the check is made.
        """
        if now < self._reweigh_at:
            return False
        changed = self.reweigh(now)
        if self._follows_full_links(now):
            self.forget()
            changed = True
        self._reweigh_at = now + PER_LINK_S * len(self._adjacency.standing)
        return changed

    def list_full(self) -> tuple[str, ...]:
        """Return the ids of the peers and smart hosts whose links were full when they were last weighed, sorted."""
        hops = (link.hop for link in self._adjacency.standing.values() if link.hop.kind is not HopKind.MX)
        return tuple(sorted(hop.id for hop in hops if self._weights.get(hop, CLOSED_WEIGHT)[1]))

    # -- the graph -----------------------------------------------------------------------------------------------------

    def peers(self, now: float) -> Sequence[MeasuredLink]:
        """Return this node's links to other relays."""
        return self._read_peers(now)[0]

    def _read_peers(self, now: float) -> tuple[list[MeasuredLink], list[Arc]]:
        if self._peers is None:
            links = sorted((link for link in self._adjacency.standing.values() if not link.exit), key=_by_id)
            self._peers = links, measured_arcs(self._node_id, links, now)
            self._peers_by_id = {link.hop.name: link for link in links}
        return self._peers

    def closed_to(self, policy: RoutePolicy = ANY_WAY) -> frozenset[str]:
        """Return the other relays that take no mail with this policy from their peers."""
        return self.topology.closed_to(policy) - {self._node_id}

    def find_ban(self, class_id: str, carried: RoutePolicy, now: float, *, ordered: bool = False) -> Ban | None:
        """Return what a message's own policy forbids beyond that of its class, or None if it asks for no more.

        Relays whose exits for the class are all excluded are forbidden too, unless an operator has `ordered` the hop.
        """
        wanted = self.find_class(class_id)
        policy = wanted.policy.combine(replace(carried, above_bytes=0))
        if policy == wanted.policy.combine(ANY_WAY):
            return None

        def refuse(hop: Hop, terms: Terms) -> PolicyRefusal | None:  # to MX hosts, only the route's TLS is enforced
            return policy.refuse_exit(replace(terms, tls=wanted.policy.tls_min) if hop.kind is HopKind.MX else terms)

        own = [it for hop in (*wanted.exits, *wanted.fallbacks) if (it := self._adjacency.get(Hop.parse(hop)))]
        hops = {link.hop.id: refusal for link in own if (refusal := refuse(link.hop, link.terms))}
        has_exit, relays = len(hops) < len(own), self.topology.refused_relays(policy)
        search = self._search(self._read_peers(now)[1], self.closed_to(policy))
        allowed = {
            arc.origin
            for arc in self._exits_elsewhere(replace(wanted, policy=policy))
            if search.reaches(arc.origin)
            and (arc.hop.kind is not HopKind.MX or policy.tls_min == wanted.policy.tls_min)
        }
        dead_ends = set() if ordered else {arc.origin for arc in self._exits_elsewhere(wanted)} - allowed
        barred = {*hops, *(Hop(HopKind.PEER, relay).id for relay in (*relays, *dead_ends))}
        reason = next(iter(hops.values()), "no exit is allowed")
        words = Obstacle(f"its route here does not meet the policy that it carries ({reason})", WaitReason.POLICY)
        return Ban(tuple(sorted(barred)), words, total=bool(wanted.exits) and not (has_exit or allowed or ordered))

    def _exits_elsewhere(self, wanted: DestinationClass) -> list[Arc]:
        arcs = self.topology.exits_of(wanted)
        return [arc for arc in arcs if arc.origin != self._node_id and arc.hop not in self.set_aside]

    def arcs(self, wanted: DestinationClass, now: float) -> Callable[[], Sequence[Arc]]:
        """Return a function that lists the links that may carry mail of a class now. Any thread may call it.

        This node's links are as it measures them, and the others as they are advertised.
        """
        closed, members = self.closed_to(wanted.policy), self.topology.members
        between = [arcs for relay, arcs in self.topology.peer_arcs.items() if relay != self._node_id]
        rest = [*self._exits_elsewhere(wanted), *self.own_arcs(wanted, now)]
        open_ = members - closed
        return lambda: sorted([*(arcs[head] for arcs in between for head in open_ & arcs.keys()), *rest], key=by_ends)

    def own_arcs(self, wanted: DestinationClass, now: float) -> list[Arc]:
        """Return this node's usable links for a class: none to exits that refuse it, and only one if it is pinned."""
        exits, _ = self._exits(wanted, now)
        own = [*measured_arcs(self._node_id, exits, now), *self._read_peers(now)[1]]
        refused = self.refusals.find_closed(wanted.class_id)
        if (pin := self.pins.get(wanted.class_id)) is not None and now < pin.until:
            own = [arc for arc in own if arc.hop == pin.hop]
        return [arc for arc in own if arc.hop not in refused]

    # -- views ---------------------------------------------------------------------------------------------------------

    def of(self, class_id: str, now: float) -> ClassView:
        """Return the `ClassView` (usable next hops and their distances) of a class, building it if it is not cached."""
        return self._views.get(class_id) or self._build(class_id, now)

    def _build(self, class_id: str, now: float) -> ClassView:
        wanted = self.find_class(class_id)
        if len(self._views) >= CLASSES_MAX:
            self._views.clear()
            self._leaving_by.clear()
        exits, refused = self._exits(wanted, now)
        topology, closed = self.topology, self.closed_to(wanted.policy)
        peers, peer_arcs = self._read_peers(now)
        elsewhere, futile = self._exits_elsewhere(wanted), set[tuple[str, str]]()
        # A draining node hands its mail to other relays, even to those whose exits would refuse it as well.
        if class_id in self.refusals.held_classes and not self._forwarding.draining:
            futile = {(a.origin, a.hop.id) for a in elsewhere if self.refusals.is_futile(a.origin, a.hop, class_id)}
            elsewhere = [arc for arc in elsewhere if (arc.origin, arc.hop.id) not in futile]
        if any(link.open for link in exits) or any(arc.capacity_mmps for arc in elsewhere):
            elsewhere = [arc for arc in elsewhere if arc.capacity_mmps]  # the others have used up their quotas
        search = partial(self._search, peer_arcs)
        known: list[MeasuredLink | Arc] = [*exits, *elsewhere]

        def reaches_exit() -> bool:
            return any(search(closed).reaches(arc.origin) for arc in elsewhere)

        is_held = bool(self.refusals.find_closed(class_id))
        refusing = self._refusing(exits, elsewhere if reaches_exit() else (), class_id) if is_held else {}
        exits = sorted((link for link in exits if link.hop not in refusing), key=_by_id)
        own = measured_arcs(self._node_id, exits, now)
        blocked = ""
        if wanted.policy.judges_relays:
            relays = topology.refused_relays(wanted.policy)
            refused |= {link.hop: relays[link.hop.name] for link in peers if link.hop.name in relays}
        if refused and not own and not reaches_exit():
            lifted = topology.compute_ranks(wanted, without=self._node_id, closed=self.closed_to())
            blocked = self._blocked(refused, lifted)

        @cache
        def find_ranks() -> Mapping[str, float]:
            ranks = topology.compute_ranks(wanted, without=self._node_id, closed=closed, ignored=futile)
            return {node: rank for node, rank in ranks.items() if node not in closed}

        def build_tier(cost: int) -> Tier:
            return Tier(
                cost,
                frozenset(link.hop for link in known if link.cost == cost),
                self._node_id,
                topology,
                search,
                self._peers_by_id,
                tuple(link for link in exits if link.cost == cost),
                [arc for arc in own if arc.cost == cost],
                [arc for arc in elsewhere if arc.cost == cost],
                closed,
                self._forwarding.draining,
            )

        view = ClassView(
            wanted,
            tuple(exits),
            tuple([link for link in peers if link.hop.name not in closed] if closed else peers),
            tuple(map(build_tier, sorted({link.cost for link in known}))),
            {arc.hop: arc.share for arc in (*elsewhere, *own) if arc.share},
            find_ranks,
            refused,
            blocked,
            self.pins.get(class_id),
            _exits_by_relay(elsewhere),
            refusing,
            set_aside=tuple(hop for hop in self.set_aside if hop.id in (*wanted.exits, *wanted.fallbacks)),
        )
        if wanted.fallbacks:
            hops = (hop for hop in map(Hop.parse, wanted.fallbacks) if hop not in self.set_aside)
            links = filter(None, map(self._adjacency.get, hops))
            view = replace(view, fallbacks=tuple(it for it in links if wanted.policy.refuse_exit(it.terms) is None))
        self._views[class_id] = view
        return view

    def _search(self, peers: Sequence[Arc], barred: frozenset[str]) -> Search:
        if barred not in self._searches:
            if len(self._searches) >= SEARCHES_MAX:
                self._searches.clear()
            self.searches += 1
            self._searches[barred] = Search(self.topology, self._node_id, peers, barred)
        return self._searches[barred]

    def _refusing(self, exits: Sequence[MeasuredLink], elsewhere: Sequence[Arc], class_id: str) -> dict[Hop, str]:
        """Return the exits that are held for all mail of a class, each with its last reply and what that is about.

        `elsewhere` are the exits of other relays. If the class has no other exit, those that have only deferred mail
        are still used. The same host by another relay counts only if it has blamed this relay's address.
        """
        closed = self.refusals.find_closed(class_id)
        everywhere = {hop for hop, run in closed.items() if run.cause and run.cause.reading.about is not About.ADDRESS}
        others = any(link.open and link.hop not in closed for link in exits) or any(
            arc.hop not in everywhere for arc in elsewhere
        )
        return {hop: str(run.cause) for hop, run in closed.items() if others or run.firm}

    def _blocked(self, refused: Mapping[Hop, PolicyRefusal], lifted: Mapping[str, float]) -> str:
        """Return a text that names the policy rules which exclude otherwise usable hops, or an empty string.

        `refused` are the excluded hops. `lifted` has each relay's distance from an exit as it would be without the
        policy.
        """
        rules = set[str]()
        for hop, refusal in refused.items():
            link = self._adjacency.get(hop)
            if link is not None and link.open and (link.exit or hop.name in lifted):
                rules.add(refusal.rule)
        return f"policy: {', '.join(sorted(rules))}" if rules else ""

    def _exits(self, wanted: DestinationClass, now: float) -> tuple[list[MeasuredLink], dict[Hop, PolicyRefusal]]:
        """Return the links to the allowed exits of a class, and the exits that its policy excludes.

        If this node delivers to MX hosts, the link of a direct class is created here.
        """
        found, refused = list[MeasuredLink](), dict[Hop, PolicyRefusal]()
        for hop in map(Hop.parse, wanted.exits):
            self._leaving_by.setdefault(hop, set()).add(wanted.class_id)
            link = self._adjacency.get(hop)
            if link is None and hop.kind is HopKind.MX and self._delivers_direct:
                link = self._adjacency.add(hop, hop.name, now)
            if link is None or hop in self.set_aside:
                continue
            refusal = wanted.policy.refuse_exit(link.terms)
            if refusal is None:
                found.append(link)
            else:
                refused[link.hop] = refusal
        return found, refused


def _exits_by_relay(arcs: Iterable[Arc]) -> dict[str, frozenset[Hop]]:
    found: dict[str, set[Hop]] = {}
    for arc in arcs:
        found.setdefault(arc.origin, set()).add(arc.hop)
    return {relay: frozenset(hops) for relay, hops in found.items()}


def _by_id(link: MeasuredLink) -> str:
    return link.hop.id
