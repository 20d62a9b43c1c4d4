"""Builds the read-only routing graph that sinks and operators get, with the links that a route's policy allows.

This node's links appear as it has measured them, and those of other relays as they were advertised.

Nodes are named by hop ids, so a sink can answer with a node of a path. Only links that may carry mail now are edges.
"""

from __future__ import annotations

from typing import Any

from gossip.linkstate import LinkState, NodeInfo
from router.choice.class_view import ClassView
from router.choice.class_views import ClassViews
from router.decision import Hop, HopKind
from router.links.adjacency import Adjacency
from router.links.measured_link import MeasuredLink
from router.planning.graph_copy import MeshGraph, build_read_only
from router.planning.topology import ANY_DOMAIN, Arc, is_exit, measured_arcs, refuses_transit
from router.policy import ANY_WAY

KEPT_S = 1.0
"""The longest time for which the routing graph of a class is cached, since sinks may ask for it for every message.

A change of the class's next hops discards it sooner.
"""
KEPT_MAX = 32
"""The most routing graphs that are cached, one for each class. The oldest is dropped first."""


class UserGraphs:
    """Builds and caches the read-only routing graphs that a node shows to sinks and operators."""

    def __init__(self, node_id: str, node_name: str, views: ClassViews, adjacency: Adjacency) -> None:
        self._node_id, self._node_name, self._views, self._adjacency = node_id, node_name, views, adjacency
        self._kept: dict[str, tuple[ClassView, float, MeshGraph]] = {}
        """The cached graphs by class id, each as (the `ClassView` that it was built from, time of expiry, graph)."""

    def get(self, class_id: str, now: float) -> MeshGraph:
        """Return the graph of a class, or of all classes if `class_id` is empty."""
        if not class_id:
            return self._build(class_id, now)
        view, kept = self._views.of(class_id, now), self._kept.pop(class_id, None)
        if kept is None or kept[0] is not view or now >= kept[1]:
            kept = view, now + KEPT_S, self._build(class_id, now)
        self._kept[class_id] = kept
        if len(self._kept) > KEPT_MAX:
            del self._kept[next(iter(self._kept))]
        return kept[2]

    def _build(self, class_id: str, now: float) -> MeshGraph:
        views, topology, source = self._views, self._views.topology, _hop_id(self._node_id)
        wanted = views.find_class(class_id) if class_id else None
        closed = topology.closed_to(wanted.policy if wanted is not None else ANY_WAY)
        relays = {_hop_id(node.node_id): node.info for node in topology.snapshot.nodes}
        relays.setdefault(source, NodeInfo(self._node_name, "", ""))

        edges: dict[tuple[str, str], dict[str, Any]] = {}
        for (relay, head), edge in topology.view(wanted, closed).edges.items():
            if relay != self._node_id or (head == ANY_DOMAIN and wanted is None):
                end = class_id if class_id and head == ANY_DOMAIN else _hop_id(head)
                edges[_hop_id(relay), end] = _describe_advertised(edge)
        own = views.own_arcs(wanted, now) if wanted else measured_arcs(self._node_id, self._adjacency.all(), now)
        for arc in own:
            link = self._adjacency.get(arc.hop)
            if link is not None and (link.exit or (arc.hop.id in relays and arc.hop.name not in closed)):
                edges[source, arc.hop.id] = _describe_measured(link, arc, now)

        exits = {head for _, head in edges} | set(wanted.exits if wanted is not None else self._list_smart_hosts())
        nodes = {hop_id: _describe_exit(Hop.parse(hop_id)) for hop_id in exits - relays.keys()}
        nodes |= {hop_id: _describe_relay(info) for hop_id, info in relays.items()}
        attributes = {"source": source, "class_id": class_id, "database_root": topology.snapshot.root}
        return build_read_only(nodes, edges, attributes)

    def _list_smart_hosts(self) -> list[str]:
        """Return the hop ids of all smart hosts that any relay names, also of those that are down."""
        known = [*self._views.topology.graph, *(link.hop.id for link in self._adjacency.all())]
        return [vertex for vertex in known if vertex.startswith(f"{HopKind.SMART_HOST}:")]


def _hop_id(vertex: str) -> str:
    return vertex if is_exit(vertex) else Hop(HopKind.PEER, vertex).id


def _describe_relay(info: NodeInfo) -> dict[str, Any]:
    transit = not refuses_transit(info)
    return {"name": info.name, "kind": "relay", "zone": info.zone, "tags": info.tags, "transit": transit}


def _describe_exit(hop: Hop) -> dict[str, Any]:
    return {"name": hop.name, "kind": hop.kind.value}


def _describe_advertised(edge: dict[str, Any]) -> dict[str, Any]:
    link: LinkState = edge["link"]
    measured = {key: edge[key] for key in ("weight", "availability", "reliability", "capacity_mps", "latency_s")}
    return {**measured, "cost": link.cost, "state": link.status.name.lower(), "tags": link.tags}


def _describe_measured(link: MeasuredLink, arc: Arc, now: float) -> dict[str, Any]:
    return {
        "weight": arc.weight + arc.cost,
        "availability": round(float(link.availability.at(now)), 3),
        "reliability": round(float(link.reliability.value), 3),
        "capacity_mps": arc.capacity_mmps / 1000,
        "latency_s": round(link.latency.typical or 0.0, 6),
        "cost": link.cost,
        "state": link.breaker.state.value,
        "tags": link.terms.tags if link.hop.kind is HopKind.SMART_HOST else (),
    }
