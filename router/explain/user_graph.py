"""Builds the read-only routing graph that sinks and operators get, with the links that a route's policy allows.

This node's links appear with the scores by which it chooses, and those of other nodes as they were advertised.

Nodes are named by hop ids, so a sink can answer with a node of a path. Only links that may carry mail now are edges.
"""

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from gossip.linkstate import LinkState, NodeInfo
from router.choice.views.class_view import ClassView
from router.choice.views.class_views import ClassViews
from router.decision import Hop, HopKind, HopState
from router.explain.advertised import read_condition
from router.explain.conditions import HopConditions
from router.links.adjacency import Adjacency
from router.links.measured_link import MeasuredLink
from router.planning.graph_copy import MeshGraph, build_read_only
from router.planning.topology import ANY_DOMAIN, Arc, is_exit, list_measured_arcs, refuses_transit
from router.policy import ANY_WAY, DestinationClass

KEPT_S = 1.0
"""The longest time for which the routing graph of a class is cached, since sinks may ask for it for every message.

A change of the class's next hops discards it sooner.
"""
KEPT_MAX = 32
"""The most routing graphs that are cached, one for each class. The oldest is dropped first."""
Edges = dict[tuple[str, str], dict[str, Any]]
"""The attributes of a graph's edges, by the hop ids of their ends."""


class CachedGraph(NamedTuple):
    graph: MeshGraph
    view: ClassView
    """The view of the class at the time when the graph was built."""
    expires_at: float


class UserGraphs:
    """Builds and caches the read-only routing graphs that a node shows to sinks and operators."""

    def __init__(
        self,
        node_id: str,
        node_name: str,
        views: ClassViews,
        adjacency: Adjacency,
        conditions: HopConditions,
        list_yielding: Callable[[str, float], Iterable[Hop]],
        list_hosts: Callable[[str], Iterable[str]],
    ) -> None:
        self._node_id = node_id
        self._node_name = node_name
        self._views = views
        self._adjacency = adjacency
        self._conditions = conditions
        self._list_yielding = list_yielding
        self._list_hosts = list_hosts
        self._cache: dict[str, CachedGraph] = {}
        """The graphs by class id, the most recently used one last."""

    def get(self, class_id: str, now: float) -> MeshGraph:
        """Return the graph of a class, or of all classes if `class_id` is empty."""
        if not class_id:
            return self._build(None, now)
        view = self._views.get(class_id, now)
        cached = self._cache.pop(class_id, None)
        if cached is None or cached.view is not view or now >= cached.expires_at:
            cached = CachedGraph(self._build(view.destination, now), view, now + KEPT_S)
        self._cache[class_id] = cached
        if len(self._cache) > KEPT_MAX:
            del self._cache[next(iter(self._cache))]
        return cached.graph

    def _build(self, destination: DestinationClass | None, now: float) -> MeshGraph:
        """Build the graph of a class, or of all classes if `destination` is None."""
        topology = self._views.topology
        source = _hop_id(self._node_id)
        class_id = destination.class_id if destination is not None else ""
        excluded = topology.list_excluded_relays(destination.policy if destination is not None else ANY_WAY)
        relays = {_hop_id(node.node_id): node.info for node in topology.snapshot.nodes}
        relays.setdefault(source, NodeInfo(self._node_name, "", ""))

        edges = self._list_advertised_edges(destination, excluded)
        for arc in self._list_own_arcs(destination, now):
            link = self._adjacency.get(arc.hop)
            is_open_relay = arc.hop.id in relays and arc.hop.name not in excluded
            if link is not None and (link.is_exit or is_open_relay):
                state = self._conditions.judge_alone(link, now, class_id).state
                edges[source, arc.hop.id] = _describe_measured(link, arc, state, now)
        set_aside = {hop.id for hop in self._views.set_aside}
        edges = {(tail, head): edge for (tail, head), edge in edges.items() if head not in set_aside}
        edges = {(tail, head): self._add_arrival(edge, head) for (tail, head), edge in edges.items()}

        named = self._list_hosts(class_id) if destination is not None else self._list_smart_hosts()
        exits = {head for _, head in edges}.union(named) - relays.keys()
        nodes = {hop_id: self._describe_exit(Hop.parse(hop_id), class_id, now) for hop_id in exits}
        yielding = {hop.id for hop in self._list_yielding(class_id, now)}
        nodes = {hop_id: {**node, "yields": hop_id in yielding} for hop_id, node in nodes.items()}
        nodes |= {hop_id: _describe_relay(info) for hop_id, info in relays.items()}
        attributes = {"source": source, "class_id": class_id, "database_root": topology.snapshot.root}
        return build_read_only(nodes, edges, attributes)

    def _list_advertised_edges(self, destination: DestinationClass | None, excluded: frozenset[str]) -> Edges:
        """Return the graph's edges for the links that other nodes advertise, except those into `excluded` nodes.

        `ANY_DOMAIN` is a placeholder for the MX hosts of all domains, which the graph of one class replaces with its
        domain. The graph of all classes (`destination` is None) also gets this node's edge to that placeholder.
        A node that is away has no edges, because its last advertisement stays for long after its death.
        """
        edges: Edges = {}
        class_id = destination.served_as if destination is not None else ""
        away = set(self._views.topology.snapshot.away)
        for (relay, head), edge in self._views.topology.view(destination, excluded).edges.items():
            if relay in away:
                continue
            is_any_domain = head == ANY_DOMAIN
            if relay != self._node_id or (is_any_domain and destination is None):
                end = destination.class_id if is_any_domain and destination is not None else _hop_id(head)
                edges[_hop_id(relay), end] = _describe_advertised(edge, class_id)
        return edges

    def _add_arrival(self, edge: dict[str, Any], head: str) -> dict[str, Any]:
        """Return the attributes of an edge with what canaries show about the host at its end."""
        deliverability = self._conditions.faults.deliverability
        hop = Hop.parse(head)
        arrival_s = deliverability.get_arrival_s(hop)
        if arrival_s is None:
            return edge
        is_late = hop in deliverability.late and edge["state"] == HopState.UP
        return {**edge, "arrival_s": arrival_s, "state": HopState.LATE.value if is_late else edge["state"]}

    def _list_own_arcs(self, destination: DestinationClass | None, now: float) -> list[Arc]:
        if destination is None:
            return list_measured_arcs(self._node_id, self._adjacency.all(), now)
        return self._views.prepare_builder(destination.class_id, now).list_own_arcs()

    def _describe_exit(self, hop: Hop, class_id: str, now: float) -> dict[str, Any]:
        """Return the attributes of an exit. Its state is `unknown` unless this node has a link to it."""
        link = self._adjacency.get(hop)
        state = self._conditions.judge_alone(link, now, class_id).state if link is not None else HopState.UNKNOWN
        return {"name": hop.name, "kind": hop.kind.value, "state": state.value}

    def _list_smart_hosts(self) -> list[str]:
        """Return the hop ids of all smart hosts that any node names, also of those that are down."""
        known = [*self._views.topology.graph, *(link.hop.id for link in self._adjacency.all())]
        return [vertex for vertex in known if vertex.startswith(f"{HopKind.SMART_HOST}:")]


def _hop_id(vertex: str) -> str:
    return vertex if is_exit(vertex) else Hop(HopKind.PEER, vertex).id


def _describe_relay(info: NodeInfo) -> dict[str, Any]:
    transit = not refuses_transit(info)
    return {"name": info.name, "kind": "relay", "zone": info.zone, "tags": info.tags, "transit": transit}


def _describe_advertised(edge: dict[str, Any], class_id: str) -> dict[str, Any]:
    link: LinkState = edge["link"]
    measured = {key: edge[key] for key in ("weight", "availability", "reliability", "capacity_mps", "latency_s")}
    measured |= _describe_line(link.bytes_per_s, link.bandwidth_bytes_per_s, is_full=edge["full"])
    return {**measured, "cost": link.cost, "state": read_condition(link, class_id).value, "tags": link.tags}


def _describe_measured(link: MeasuredLink, arc: Arc, state: HopState, now: float) -> dict[str, Any]:
    """Return the attributes of the graph's edge for one of this node's own links."""
    return {
        "weight": arc.weight + arc.terms.cost,
        "availability": round(link.estimate_availability(now), 3),
        "reliability": round(link.estimate_reliability(now), 3),
        "capacity_mps": arc.capacity_mmps / 1000,
        "latency_s": round(link.latency.typical or 0.0, 6),
        "cost": link.terms.cost,
        "state": state.value,
        "tags": link.terms.tags if link.hop.kind is HopKind.SMART_HOST else (),
        **_describe_line(link.line.estimate_throughput(now), link.line.bandwidth, is_full=arc.full),
    }


def _describe_line(bytes_per_s: float, bandwidth: float, *, is_full: bool) -> dict[str, Any]:
    """Return the attributes of an edge's line. An unknown bandwidth is left out, as networkx expects of a capacity."""
    known = {"bandwidth_bytes_per_s": round(bandwidth)} if bandwidth else {}
    return {"bytes_per_s": round(bytes_per_s), **known, "full": is_full}
