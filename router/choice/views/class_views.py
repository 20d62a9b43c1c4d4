"""Keeps a node's destination classes, and caches the view of each one until something changes that it depends on.

A `ClassView` is built when the first message of a class needs it. It is built again only after a change of membership,
policy, or a link's state, weight or saturation. A link's *weight* is its length in a path search, so lower is better. A
change at one of this node's exits affects only the classes that use that exit, because there can be thousands of exits
and classes.
"""

import math
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import replace
from typing import NamedTuple

from gossip.linkstate import NodeId, Snapshot
from router.binding import ANY_ADDRESS, Binding, BoundExit
from router.choice.views.class_view import ClassView
from router.choice.views.peer_network import PeerNetwork, PlanningCounts
from router.choice.views.view_builder import ViewBuilder
from router.class_ids import DIRECT_PREFIX
from router.decision import MX, PEER, ForbiddenHops, Hop, Pin
from router.health.suspensions import Suspensions
from router.links.adjacency import Adjacency
from router.links.measured_link import MeasuredLink
from router.planning.topology import Topology
from router.policy import ANY_WAY, DestinationClass, RoutePolicy, RouteTable
from router.settings import SCAN_PER_LINK_S
from router.terms import NO_TERMS, Terms

CLASSES_MAX = 10_000
"""Most classes whose views are cached, and most that are remembered as having no path.

In direct delivery each domain is a class, so their number needs a bound. The cache is cleared when it is full.
"""
RECOMPUTE_PER_MEMBER_S = 0.01
"""Paths follow the full links of other nodes at most once in `RECOMPUTE_PER_MEMBER_S * members`.

With a higher value a large cluster searches less often, and a full link limits the throughput for longer.
"""
NAMED_LATELY_MAX = 8
"""Most lists of named exits that `what-if` forecasts. Each costs as much time as a route."""


class LinkWeight(NamedTuple):
    """What the paths over one of this node's links depend on."""

    weight: float
    is_full: bool
    is_ejected: bool = False


UNUSABLE = LinkWeight(math.inf, is_full=False)
"""The weight of a link that is not usable. Its measurements keep changing as they age, which must change no paths."""


class ClassViews:
    """Keeps a node's destination classes and its graph of the cluster, and caches the next hops of each class."""

    def __init__(
        self, node_id: NodeId, table: RouteTable, topology: Topology, adjacency: Adjacency, suspensions: Suspensions
    ) -> None:
        self._node_id = node_id
        self._adjacency = adjacency
        self._suspensions = suspensions
        self.topology = topology
        self.counts = PlanningCounts()
        self.pins: dict[str, Pin] = {}
        """The operator's orders to send all mail of a class to one hop, by class id. Some may have expired."""
        self.drained: frozenset[Hop] = frozenset()
        """The smart hosts that the whole cluster has drained, which get no mail through other nodes either."""
        self.set_aside: tuple[Hop, ...] = ()
        """The smart hosts that no mail may use, at any node. Call `invalidate` after a change."""
        self.draining = False
        """Whether this node is being emptied. Call `invalidate` after a change."""
        self._views: dict[str, ClassView] = {}
        self._narrowed: dict[tuple[str, tuple[Hop, ...], Binding | None], ClassView] = {}
        """A cache of `seek`. It is cleared whenever any view is discarded."""
        self._network: PeerNetwork | None = None
        self._classes_by_exit: dict[Hop, set[str]] = {}
        """For each exit, the ids of the classes whose cached views must be discarded when that exit changes."""
        self._weights: dict[Hop, LinkWeight] = {}
        """The weight of each of this node's links when it was last checked."""
        self._next_reweigh_at = -math.inf
        self._recomputed_at = -math.inf
        """When the paths last followed the full links of other nodes."""
        self._pathless: set[str] = set()
        """The classes whose mail was deferred because no path existed."""
        self.set_routes(table)

    def __len__(self) -> int:
        return len(self._views)

    # -- views ---------------------------------------------------------------------------------------------------------

    def get(self, class_id: str, now: float) -> ClassView:
        """Return the view of a class: the next hops that can take its mail. Build and cache it if necessary."""
        view = self._views.get(class_id)
        if view is None:
            if len(self._views) >= CLASSES_MAX:
                self._views.clear()
                self._classes_by_exit.clear()
            view = self.prepare_builder(class_id, now).build_view()
            self._views[class_id] = view
        return view

    def find(self, class_id: str, now: float, named: Sequence[Hop] = (), binding: Binding | None = None) -> ClassView:
        """Return the next hops that can take the mail of a class, or only the `named` ones, to be read only."""
        return self.seek(class_id, named, binding, now) if named else self.get(class_id, now)

    @property
    def class_ids(self) -> list[str]:
        """The ids of all classes in the routing table, sorted."""
        return sorted(self.classes)

    def narrow(self, class_id: str, named: Sequence[Hop], now: float, binding: Binding | None = None) -> ClassView:
        """Return the next hops for a message that may use only the `named` hops.

        With a `binding`, they include the paths through other nodes. Missing links are created, except to smart hosts,
        and to MX hosts that only other nodes reach.
        """
        for hop in named:
            is_on_demand = hop.kind is PEER or (hop.kind is MX and self._adjacency.reaches_mx)
            if is_on_demand and self._adjacency.get(hop) is None:
                self._adjacency.add(hop, hop.name, now)
        builder = self._select_named(class_id, named, now, binding)
        if binding is not None and not binding.is_ordered:
            is_pin_allowed = builder.pin is None or builder.pin.hop in named or bool(binding.avoided)
            return (builder if is_pin_allowed else replace(builder, pin=None)).build_view()
        return builder.narrow_view(self.get(class_id, now), named)

    def seek(self, class_id: str, named: Sequence[Hop], carried: Binding | None, now: float) -> ClassView:
        """Return the `named` hops and the paths to them. `carried` is the list that the message already has, if any."""
        key = class_id, tuple(named), carried
        view = self._narrowed.get(key)
        if view is None:
            if len(self._narrowed) >= CLASSES_MAX:
                self._narrowed.clear()
            exits = tuple(BoundExit(hop.id) for hop in named if hop.kind is not PEER)
            binding = carried if carried is not None and exits else Binding(exits)
            view = self.narrow(class_id, named, now, self.add_addresses(binding))
            self._narrowed[key] = view
        return view

    def note_named(self, destination: DestinationClass) -> None:
        """Remember that some mail of a class may use only these exits."""
        self.named_lately.pop(destination.exits, None)
        self.named_lately[destination.exits] = destination
        if len(self.named_lately) > NAMED_LATELY_MAX:
            del self.named_lately[next(iter(self.named_lately))]

    def add_addresses(self, binding: Binding) -> Binding:
        """Return a binding in which each exit without an address has the one that it has at this node, if any.

        The exits that remain of a route get none, because a route takes each node's own host of a name.
        """
        if binding.avoided:
            return binding
        exits = []
        for bound in binding.exits:
            link = self._adjacency.get(Hop.parse(bound.hop_id))
            is_defined_here = link is not None and bound.address == ANY_ADDRESS
            exits.append(BoundExit(bound.hop_id, link.terms.address) if link and is_defined_here else bound)
        return replace(binding, exits=tuple(exits))

    def _select_named(
        self, class_id: str, named: Sequence[Hop], now: float, binding: Binding | None = None
    ) -> ViewBuilder:
        """Return a builder of next hops in which the `named` exits replace the exits of a class.

        The route's policy applies to them, except for its size threshold: each message's size is checked separately.
        """
        whole = self.get_class(class_id)
        policy = whole.policy
        if policy.above_bytes:
            policy = replace(policy, above_bytes=0)
        exits = tuple(hop.id for hop in named if hop.kind is not PEER)
        narrowed = DestinationClass(class_id, exits, policy, binding=binding, prefers_own_link=whole.prefers_own_link)
        return self.create_builder(narrowed, now)

    def prepare_builder(self, class_id: str, now: float) -> ViewBuilder:
        """Return a `ViewBuilder`, which works out the next hops that may carry the mail of a class.

        The class is registered with its exits, so that its cached next hops are discarded when one of them changes. For
        direct delivery, the link to the domain's MX hosts is created on first use.
        """
        destination = self.get_class(class_id)
        for hop in map(Hop.parse, destination.exits):
            self._classes_by_exit.setdefault(hop, set()).add(class_id)
            if hop.kind is MX and self.delivers_directly and self._adjacency.get(hop) is None:
                self._adjacency.add(hop, hop.name, now)
        return self.create_builder(destination, now)

    def create_builder(self, destination: DestinationClass, now: float) -> ViewBuilder:
        """Return a builder of a class's next hops, from the present links, suspensions and operator's orders."""
        return ViewBuilder(
            destination=destination,
            network=self.get_network(now),
            adjacency=self._adjacency,
            suspensions=self._suspensions,
            set_aside=self.set_aside,
            drained=self.drained,
            pin=self.pins.get(destination.class_id),
            draining=self.draining,
            now=now,
        )

    def get_network(self, now: float) -> PeerNetwork:
        """Return this node's links to other nodes, with the paths through them."""
        if self._network is None:
            links = [link for link in self._adjacency.permanent.values() if not link.is_exit]
            self._network = PeerNetwork(self._node_id, self.topology, links, self.counts, now)
        return self._network

    def list_excluded_relays(self, policy: RoutePolicy = ANY_WAY) -> frozenset[str]:
        """Return the other nodes that take no mail with this policy from their peers."""
        return self.topology.list_excluded_relays(policy) - {self._node_id}

    def find_forbidden(
        self,
        class_id: str,
        carried: RoutePolicy,
        now: float,
        *,
        named: Sequence[Hop] = (),
        binding: Binding | None = None,
        ordered: bool = False,
    ) -> ForbiddenHops | None:
        """Return the hops that are forbidden by the routing policy which a message has `carried` from another node.

        Return None if that policy is no stricter than the policy of the class here. `named` hops are checked in place
        of the class's exits. `ordered` is True if an operator has chosen the hop.
        """
        class_policy = self.get_class(class_id).policy
        policy = class_policy.combine(replace(carried, above_bytes=0))
        # `ANY_WAY` is the empty policy. Combining with it sorts the tags, so that the two policies can be compared.
        if policy == class_policy.combine(ANY_WAY):
            return None
        sought = self.seek(class_id, named, binding, now).destination if named else None
        has_exits = sought is not None and bool(sought.exits)
        builder = self.create_builder(sought, now) if sought and has_exits else self.prepare_builder(class_id, now)
        return builder.find_forbidden(policy, ordered=ordered)

    def invalidate(self) -> None:
        """Discard the cached views of all classes, because any path may have changed."""
        self._network = None
        self._views.clear()
        self._narrowed.clear()
        self._classes_by_exit.clear()

    def invalidate_class(self, class_id: str) -> None:
        """Discard the cached view of one class, because its links may have changed."""
        self._views.pop(class_id, None)
        self._narrowed.clear()

    def _invalidate_classes_using(self, exit_hop: Hop) -> None:
        """Discard the cached views of the classes that use an exit."""
        self._narrowed.clear()
        for class_id in self._classes_by_exit.pop(exit_hop, ()):
            self.invalidate_class(class_id)

    # -- classes -------------------------------------------------------------------------------------------------------

    def set_routes(self, table: RouteTable) -> None:
        """Replace the routes and their classes."""
        self._table = table
        self.delivers_directly = self._adjacency.delivers_directly
        self.topology.routes_digest = table.digest()
        self.classes = {destination.class_id: destination for destination in table.classes()}
        self._weights = {}
        self._pathless.clear()
        self.named_lately: dict[tuple[str, ...], DestinationClass] = {}
        """The last `NAMED_LATELY_MAX` lists of exits that were named for mail, each with its last class."""
        self.invalidate()

    def ensure_class(self, class_id: str) -> None:
        """Register the destination class with this id, unless it is known already or belongs to no route."""
        if class_id not in self.classes and (destination := self._table.find_class(class_id)) is not None:
            self.classes[class_id] = destination

    def get_class(self, class_id: str) -> DestinationClass:
        """Return the class with this id, or a class without exits if no route has it."""
        self.ensure_class(class_id)
        return self.classes.get(class_id) or DestinationClass(class_id, ())

    def get_terms(self, hop_id: str) -> Terms:
        """Return what this node's settings say about a smart host of a route, even if it is `elsewhere`."""
        return self._table.terms.get(hop_id, NO_TERMS)

    def find_provider(self, hop_id: str) -> str:
        """Return the provider of a smart host, or an empty string. Other nodes know that of a host `elsewhere`."""
        if (link := self._adjacency.permanent.get(hop_id)) is not None:
            return link.terms.provider
        advertised = (edge["link"].provider for edge in self.topology.graph.pred.get(hop_id, {}).values())
        return self.get_terms(hop_id).provider or max(advertised, default="")

    def forget_domains(self, removed: Iterable[Hop], has_mail: Callable[[str], bool]) -> set[str]:
        """Drop what is cached about `removed` links and idle recipient domains, and return the ids of their hops.

        A domain is idle if it has no link, no mail, and no pin by an operator.
        """
        unlinked = self.classes.keys() - self._adjacency.domains.keys() - self._adjacency.permanent.keys()
        idle = {name for name in unlinked - self.pins.keys() if name.startswith(DIRECT_PREFIX) and not has_mail(name)}
        hops = set(removed)
        for class_id in idle:
            hops.update(map(Hop.parse, self.classes.pop(class_id).exits))
        for hop in hops:
            self._weights.pop(hop, None)
            self._invalidate_classes_using(hop)
        self._pathless -= idle
        return {hop.id for hop in hops}

    # -- classes without a path ----------------------------------------------------------------------------------------

    def note_pathless(self, class_id: str) -> None:
        """Remember that a domain has no path, so that its mail is retried when one appears. Routes need no note."""
        if class_id.startswith(DIRECT_PREFIX) and len(self._pathless) < CLASSES_MAX:
            self._pathless.add(class_id)

    def take_reachable(self, now: float) -> tuple[str, ...]:
        """Return the classes that had no path and now have one through a peer, so that their mail can be retried.

        Each class is returned only once.
        """
        if not self._pathless or not self.get_network(now).arcs:
            return ()
        reachable = [class_id for class_id in self._pathless if self._is_reachable(class_id, now)]
        self._pathless.difference_update(reachable)
        return tuple(sorted(reachable))

    def _is_reachable(self, class_id: str, now: float) -> bool:
        """Return True if a peer leads to an exit of a class. No view is built if no other node has such an exit."""
        arcs = self.topology.list_exit_arcs(self.get_class(class_id))
        has_remote_exit = any(arc.origin != self._node_id and arc.hop not in self.set_aside for arc in arcs)
        return has_remote_exit and self.get(class_id, now).has_path()

    # -- changes of the graph and of this node's links -----------------------------------------------------------------

    @property
    def snapshot(self) -> Snapshot:
        """The link-state database from which the graph of the cluster was last updated."""
        return self.topology.snapshot

    def update_topology(self, snapshot: Snapshot, now: float) -> bool:
        """Update the graph of the cluster from a new link-state database.

        Return True if any path may have changed. The caller must then call `invalidate`.
        """
        changed_relays = self.topology.update(snapshot) - {self._node_id}
        return bool(changed_relays) or self._consume_saturation_change(now)

    def _consume_saturation_change(self, now: float) -> bool:
        """Return True if paths must be searched again, because links of other nodes have become saturated or free.

        This clears the record of such changes. It happens less often in a larger cluster, where a search costs more.
        """
        relays = self.topology.fullness_changed
        relays.discard(self._node_id)
        if not relays or now < self._recomputed_at + RECOMPUTE_PER_MEMBER_S * len(self.topology.members):
            return False
        relays.clear()
        self._recomputed_at = now
        return True

    def reweigh(self, hops: Collection[Hop], now: float) -> bool:
        """Recompute the weights of the links to some hops, and return True if any has changed.

        A dead hop that is retried and fails again does not count as changed. Cached next hops that depend on a changed
        link are discarded.
        """
        links = filter(None, map(self._adjacency.get, hops))
        changed = [link for link in links if self._reweigh_link(link, now)]
        return bool(changed)

    def on_timer(self, now: float) -> bool:
        """Discard the cached paths that changed measurements have made stale, and return True if a link has changed.

        This checks the weights of the links to peers and configured exits, and whether links of other
        nodes have become saturated or free. The more links there are, the less often the check is made.
        """
        if now < self._next_reweigh_at:
            return False
        links = self._adjacency.permanent.values()
        for link in links:
            if link.hop not in self._weights:  # a link that is seen for the first time has not changed
                self._weights[link.hop] = _weigh(link, now)
        changed = self.reweigh([link.hop for link in links], now)
        if self._consume_saturation_change(now):
            self.invalidate()
            changed = True
        self._next_reweigh_at = now + SCAN_PER_LINK_S * len(links)
        return changed

    def _reweigh_link(self, link: MeasuredLink, now: float) -> bool:
        """Recompute a link's weight. If it has changed, drop the cached next hops that use it and return True."""
        before = self._weights.get(link.hop)
        after = _weigh(link, now)
        if after == before:
            return False
        self._weights[link.hop] = after
        if after.is_full and not (before and before.is_full):
            self.counts.links_filled += 1
        if link.is_exit:
            self._invalidate_classes_using(link.hop)
        else:
            self.invalidate()
        return True

    def list_full(self) -> tuple[str, ...]:
        """Return the ids of the peers and smart hosts whose links were full when they were last weighed, sorted."""
        hops = (link.hop for link in self._adjacency.permanent.values() if link.hop.kind is not MX)
        return tuple(sorted(hop.id for hop in hops if self._weights.get(hop, UNUSABLE).is_full))


def _weigh(link: MeasuredLink, now: float) -> LinkWeight:
    return LinkWeight(link.weight(now), link.is_full(now), link.hangs.is_ejected) if link.usable else UNUSABLE
