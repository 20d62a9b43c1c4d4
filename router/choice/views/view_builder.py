"""Works out which links may carry the mail of a class, from the graph, the route's policy and the operator's orders."""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cache, partial

from router.choice.views import exit_paths, gate
from router.choice.views.class_view import ClassView
from router.choice.views.context import RoutingContext
from router.choice.views.exclusions import Exclusion, RoutingMode
from router.choice.views.peer_network import PeerNetwork
from router.choice.views.tier import Tier
from router.decision import MX, PEER, ForbiddenHops, Hop, Pin, RouteQuery
from router.health.suspensions import Suspensions
from router.links.adjacency import Adjacency
from router.links.measured_link import MeasuredLink
from router.planning.topology import Arc, by_ends, list_measured_arcs
from router.policy import ANY_WAY, DestinationClass, PolicyRefusal, RoutePolicy
from router.reading import About
from router.value import value
from router.waiting import NoHop, Obstacle


@value
class ViewBuilder:
    """Selects the links of one destination class at the time `now`. It keeps nothing; `ClassViews` has the cache."""

    destination: DestinationClass
    network: PeerNetwork
    adjacency: Adjacency
    suspensions: Suspensions
    set_aside: Sequence[Hop]
    drained: Collection[Hop]
    """The smart hosts that the whole cluster has drained. The links of other nodes to them are left out."""
    pin: Pin | None
    draining: bool
    now: float

    def build_view(self) -> ClassView:
        """Return the next hops of the class, grouped into tiers."""
        return self._keep_last_exit(self._build_whole)

    def narrow_view(self, whole: ClassView, named: Sequence[Hop]) -> ClassView:
        """Return a view in which the `named` hops replace the exits and paths of the class's `whole` view."""
        return self._keep_last_exit(partial(self._build_narrow, whole, named))

    def _keep_last_exit(self, build: Callable[[Mapping[Hop, Exclusion]], ClassView]) -> ClassView:
        """Build the next hops of a class without its excluded hops, but readmit suspended exits if no path is left.

        `build` makes the view without the hops that it is given. Strict exclusions, such as a route's policy or
        permanent refusals, are never waived. A suspended host counts as reachable through another node only if its
        refusals were about this node's IP address.
        """
        exclusions = gate.list_class_exclusions(
            self.destination, self._list_forbidden(), self.set_aside, self.suspensions
        )
        view = build(exclusions)
        strict = {hop: exclusion for hop, exclusion in exclusions.items() if gate.holds_for_last_exit(exclusion)}
        if len(strict) == len(exclusions):
            return view
        causes = {hop: exclusion.streak.cause for hop, exclusion in exclusions.items() if exclusion.streak is not None}
        refusing_every_node = {
            hop for hop, cause in causes.items() if cause and cause.reading.about is not About.ADDRESS
        }
        context = RoutingContext(
            RouteQuery(self.destination.class_id), view, RoutingMode.ROUTER, self.now, is_dry_run=True
        )
        has_path = any(path.works() and path.avoids(refusing_every_node) for path in exit_paths.list_paths(context))
        return view if has_path else build(strict)

    def _build_whole(self, exclusions: Mapping[Hop, Exclusion]) -> ClassView:
        """Return all next hops of the class except those in `exclusions`, with the exits grouped into tiers by cost.

        An arc is a usable link in the graph of the cluster, either this node's own or one that another node advertises.
        """
        destination = self.destination
        excluded_relays = self._list_excluded_relays(destination.policy)
        forbidden = self._list_forbidden()
        allowed_exits = self._list_allowed(destination.exits, exclusions)
        refusing_arcs = self._list_refusing_arcs()
        remote_arcs = self._list_working_remote_arcs(allowed_exits, refusing_arcs)
        exits = sorted((link for link in allowed_exits if link.hop not in exclusions), key=lambda link: link.hop.id)
        own_arcs = list_measured_arcs(self.network.node_id, exits, self.now)
        hanging = _list_hanging([*own_arcs, *remote_arcs])
        remote_arcs = [arc for arc in remote_arcs if not arc.hang or arc.hop in hanging]
        is_blocked = bool(forbidden) and not own_arcs and not self._reaches_any(remote_arcs, self.network)

        hops_by_cost: dict[int, set[Hop]] = {}
        known: list[MeasuredLink | Arc] = [*allowed_exits, *remote_arcs]
        for link in known:
            hops_by_cost.setdefault(link.terms.cost, set()).add(link.hop)

        def build_tier(cost: int, network: PeerNetwork) -> Tier:
            """Group the exits of one cost with the links (arcs) of this node and of the others to them."""
            return Tier(
                cost=cost,
                hops=frozenset(hops_by_cost[cost]),
                exits=tuple(link for link in exits if link.terms.cost == cost),
                own_arcs=[arc for arc in own_arcs if arc.terms.cost == cost],
                remote_arcs=[arc for arc in remote_arcs if arc.terms.cost == cost],
                network=network,
                excluded_relays=excluded_relays,
                draining=self.draining,
            )

        costs = sorted(hops_by_cost)
        has_reserves = self.network.regular is not self.network
        return ClassView(
            destination=destination,
            exits=tuple(exits),
            peers=tuple(link for node_id, link in self.network.links.items() if node_id not in excluded_relays),
            tiers=tuple(build_tier(cost, self.network.regular) for cost in costs),
            has_reserves=has_reserves,
            reserve_tiers=tuple(build_tier(cost, self.network) for cost in costs) if has_reserves else (),
            fallbacks=tuple(self._list_allowed(destination.fallbacks, exclusions)),
            remote_exits=_group_by_relay(remote_arcs),
            shares={arc.hop: arc.terms.share for arc in (*remote_arcs, *own_arcs) if arc.terms.share},
            compute_ranks=cache(lambda: self._compute_ranks(excluded_relays, refusing_arcs)),
            exclusions=exclusions,
            blocking_rules=self._list_blocking_rules(forbidden) if is_blocked else (),
            ejected=_list_ejected([*exits, *self.network.links.values()]) if self.adjacency.ejected else (),
            hanging=hanging,
            pin=self.pin,
            draining=self.draining,
        )

    def _build_narrow(self, whole: ClassView, named: Sequence[Hop], exclusions: Mapping[Hop, Exclusion]) -> ClassView:
        """Return next hops that consist of the `named` hops which are not in `exclusions`, and the paths to them.

        If no other node has such an exit, what is known about other nodes is copied from `whole`, the ordinary next
        hops of the class.
        """
        links = tuple(self._list_links(hop.id for hop in named))
        allowed = [link for link in links if link.hop not in exclusions]
        view = ClassView(
            destination=self.destination,
            exits=tuple(link for link in allowed if link.is_exit),
            peers=tuple(link for link in allowed if not link.is_exit),
            tiers=(),
            fallbacks=(),
            remote_exits=whole.remote_exits,
            shares={},
            compute_ranks=whole.compute_ranks,
            exclusions=exclusions,
            blocking_rules=(),
            ejected=_list_ejected(allowed),
            hanging={},
            pin=None,
            draining=self.draining,
            named_hops=tuple(named),
            named=links,
        )
        if self.destination.binding is None or not self.list_remote_arcs():
            return view
        sought = self._build_whole(exclusions)
        return replace(
            view,
            peers=tuple(dict.fromkeys((*view.peers, *sought.peers))),
            tiers=_select_remote(sought.tiers, named),
            has_reserves=sought.has_reserves,
            reserve_tiers=_select_remote(sought.reserve_tiers, named),
            remote_exits=sought.remote_exits,
            compute_ranks=sought.compute_ranks,
            ejected=tuple(dict.fromkeys((*view.ejected, *sought.ejected))),
            hanging=sought.hanging,
        )

    # -- this node's exits ---------------------------------------------------------------------------------------------

    def _list_links(self, hop_ids: Iterable[str]) -> list[MeasuredLink]:
        """Return the links that this node has to some hops, except to other servers than a binding means."""
        links = filter(None, (self.adjacency.get(Hop.parse(hop_id)) for hop_id in hop_ids))
        binding = self.destination.binding
        if binding is None:
            return list(links)
        return [link for link in links if not link.is_exit or binding.allows(link.hop.id, link.terms.address)]

    def _list_allowed(self, hop_ids: Iterable[str], exclusions: Mapping[Hop, Exclusion]) -> list[MeasuredLink]:
        """Return the links to those of some exits that belong in a tier, because they are at most suspended."""
        links = self._list_links(hop_ids)
        return [link for link in links if link.hop not in exclusions or exclusions[link.hop].reason is gate.SUSPENDED]

    # -- the exits of other nodes --------------------------------------------------------------------------------------

    def list_remote_arcs(self, policy: RoutePolicy | None = None) -> list[Arc]:
        """Return the links of other nodes to exits of the class that `policy` allows, by default the class's own."""
        destination = self.destination if policy is None else replace(self.destination, policy=policy)
        arcs = self.network.topology.list_exit_arcs(destination, without=self.network.node_id)
        return [arc for arc in arcs if arc.hop not in self.set_aside and arc.hop not in self.drained]

    def _list_refusing_arcs(self) -> list[Arc]:
        """Return the links of other nodes to exits that are suspended here, and would refuse the mail there too.

        A draining node has none, because it must hand its mail to other nodes in any case.
        """
        class_id = self.destination.class_id
        if self.draining or class_id not in self.suspensions.class_ids:
            return []
        return [
            arc for arc in self.list_remote_arcs() if self.suspensions.would_refuse_peer(arc.origin, arc.hop, class_id)
        ]

    def _list_working_remote_arcs(self, exits: Sequence[MeasuredLink], refusing_arcs: Collection[Arc]) -> list[Arc]:
        """Return the other nodes' links to exits. Those without remaining quota count only if there is no other."""
        arcs = [arc for arc in self.list_remote_arcs() if arc not in refusing_arcs]
        with_quota = [arc for arc in arcs if arc.capacity_mmps]
        return with_quota if with_quota or any(link.usable for link in exits) else arcs

    def reaches_exit(self, hop: Hop, relays: Collection[str]) -> bool:
        """Return True if mail of the class can go to an exit through one of these other nodes, without a reserve.

        It cannot while the exit is suspended here, because only a message on this node's own link ends a suspension.
        """
        if self.suspensions.refuses(hop, self.destination.class_id):
            return False
        arcs = [arc for arc in self.list_remote_arcs() if arc.hop == hop and arc.origin in relays]
        return self._reaches_any(arcs, self.network.regular)

    def _reaches_any(self, remote_arcs: Sequence[Arc], network: PeerNetwork) -> bool:
        """Return True if this node has a path to a node at which one of these links begins."""
        excluded_relays = self._list_excluded_relays(self.destination.policy)
        return any(network.search(excluded_relays).reaches(arc.origin) for arc in remote_arcs)

    def _compute_ranks(self, excluded_relays: frozenset[str], refusing_arcs: Iterable[Arc]) -> Mapping[str, float]:
        """Return each peer's distance from an exit of the class, by node id, on paths that avoid this node.

        Links to drained exits do not count, nor do the `refusing_arcs`, whose exits would refuse the mail.
        """
        topology = self.network.topology
        ignored = list(refusing_arcs)
        if self.drained:
            ignored += [arc for arc in topology.list_exit_arcs(self.destination) if arc.hop in self.drained]
        ranks = topology.compute_ranks(
            self.destination, without=self.network.node_id, excluded=excluded_relays, ignored=map(by_ends, ignored)
        )
        return {node_id: rank for node_id, rank in ranks.items() if node_id not in excluded_relays}

    # -- policies ------------------------------------------------------------------------------------------------------

    def _list_excluded_relays(self, policy: RoutePolicy) -> frozenset[str]:
        """Return the other nodes that take no mail with this policy from their peers."""
        return self.network.topology.list_excluded_relays(policy) - {self.network.node_id}

    def _list_forbidden(self) -> dict[Hop, PolicyRefusal]:
        """Return this node's exits and peers that the policy of the class excludes, each with the reason."""
        policy = self.destination.policy
        forbidden = {}
        for link in self._list_links(self.destination.exits):
            if link.hop not in self.set_aside and (refusal := policy.refuse_exit(link.terms)):
                forbidden[link.hop] = refusal
        if policy.judges_relays:
            for node_id, refusal in self.network.topology.list_forbidden_relays(policy).items():
                if node_id in self.network.links:
                    forbidden[self.network.links[node_id].hop] = refusal
        return forbidden

    def _list_blocking_rules(self, forbidden: Mapping[Hop, PolicyRefusal]) -> list[str]:
        """Return the rules of the policy that exclude hops which could otherwise take the mail, sorted."""
        ranks_without_policy = self.network.topology.compute_ranks(
            self.destination, without=self.network.node_id, excluded=self._list_excluded_relays(ANY_WAY)
        )
        rules = set()
        for link in self._list_links(hop.id for hop in forbidden):
            if link.usable and (link.is_exit or link.hop.name in ranks_without_policy):
                rules.add(forbidden[link.hop].rule)
        return sorted(rules)

    def find_forbidden(self, policy: RoutePolicy, *, ordered: bool) -> ForbiddenHops:
        """Return the hops that a message may not use if its `policy` is stricter than that of its class.

        Nodes whose exits for the class are all excluded are forbidden too, unless an operator has `ordered` the hop.
        """
        own = self._list_links((*self.destination.exits, *self.destination.fallbacks))
        refusals = {link.hop.id: refusal for link in own if (refusal := self._refuse_own_exit(link, policy))}
        serving_relays = self._list_serving_relays(policy)
        forbidden_relays = set(self.network.topology.list_forbidden_relays(policy))
        if not ordered:
            forbidden_relays |= {arc.origin for arc in self.list_remote_arcs()} - serving_relays
        hop_ids = {*refusals, *(Hop(PEER, node_id).id for node_id in forbidden_relays)}
        reason = str(next(iter(refusals.values()), "no smart host is allowed"))
        has_exit = len(refusals) < len(own) or bool(serving_relays)
        forbids_all = bool(self.destination.exits) and not (has_exit or ordered)
        return ForbiddenHops(tuple(sorted(hop_ids)), NoHop(Obstacle.CARRIED_POLICY, detail=reason), total=forbids_all)

    def _refuse_own_exit(self, link: MeasuredLink, policy: RoutePolicy) -> PolicyRefusal | None:
        """Return why a message's policy excludes an exit. Towards MX hosts, only the route's TLS level is enforced."""
        if link.hop.kind is MX:
            return policy.refuse_exit(replace(link.terms, tls=self.destination.policy.tls_min))
        return policy.refuse_exit(link.terms)

    def _list_serving_relays(self, policy: RoutePolicy) -> set[str]:
        """Return the nodes that a message with this policy can reach, and that have an exit which it allows."""
        search = self.network.search(self._list_excluded_relays(policy))
        # Towards MX hosts a node enforces only the route's TLS level, so they do not count if the message needs more.
        is_route_tls_enough = policy.tls_min == self.destination.policy.tls_min
        arcs = [arc for arc in self.list_remote_arcs(policy) if arc.hop.kind is not MX or is_route_tls_enough]
        return {arc.origin for arc in arcs if search.reaches(arc.origin)}

    # -- the whole graph of the class, for operators -------------------------------------------------------------------

    def list_own_arcs(self) -> list[Arc]:
        """Return this node's usable links for the class: none to exits that refuse it, and one if it is pinned."""
        exclusions = gate.list_class_exclusions(
            self.destination, self._list_forbidden(), self.set_aside, self.suspensions
        )
        exits = [link for link in self._list_links(self.destination.exits) if link.hop not in exclusions]
        arcs = [*list_measured_arcs(self.network.node_id, exits, self.now), *self.network.arcs]
        if self.pin is not None and self.now < self.pin.until:
            arcs = [arc for arc in arcs if arc.hop == self.pin.hop]
        return arcs

    def freeze_arcs(self) -> Callable[[], Sequence[Arc]]:
        """Return a function that lists all links which may carry mail of the class now. Any thread may call it.

        This node's links are as it measures them, and the others as they are advertised.
        """
        topology = self.network.topology
        transit_nodes = topology.members - self._list_excluded_relays(self.destination.policy)
        tables = [table for relay, table in topology.peer_arcs.items() if relay != self.network.node_id]
        own_and_exits = [*self.list_remote_arcs(), *self.list_own_arcs()]

        def list_arcs() -> Sequence[Arc]:
            between_peers = [table[head] for table in tables for head in transit_nodes & table.keys()]
            return sorted([*between_peers, *own_and_exits], key=by_ends)

        return list_arcs


def _select_remote(tiers: Sequence[Tier], named: Sequence[Hop]) -> tuple[Tier, ...]:
    """Return a tier for each of the `named` exits that other nodes have, in their order."""
    selected = [tier.select(hop) for hop in named for tier in tiers]
    return tuple(tier for tier in selected if tier.remote_arcs)


def _list_ejected(links: Iterable[MeasuredLink]) -> tuple[MeasuredLink, ...]:
    return tuple(link for link in links if link.hangs.is_ejected and link.usable)


def _list_hanging(arcs: Sequence[Arc]) -> dict[Hop, str]:
    """Return the exits on all of whose links mail hangs, each with the step."""
    healthy = {arc.hop for arc in arcs if not arc.hang}
    return {arc.hop: arc.hang for arc in arcs if arc.hop not in healthy}


def _group_by_relay(arcs: Iterable[Arc]) -> dict[str, frozenset[Hop]]:
    """Return the hops to which some links lead, by the node id of the node at which they begin."""
    hops: dict[str, set[Hop]] = {}
    for arc in arcs:
        hops.setdefault(arc.origin, set()).add(arc.hop)
    return {node_id: frozenset(ends) for node_id, ends in hops.items()}
