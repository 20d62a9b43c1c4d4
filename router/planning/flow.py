"""Computes the maximum flow of mail through the cluster, its bottleneck, and the best paths, for display to operators.

The input is the list of links that one destination class may use (`ViewBuilder.freeze_arcs`). The list is sorted,
because networkx breaks ties by insertion order. Capacities are integers (thousandths of a message per second), because
floats can hang the flow algorithms of networkx. On sparse meshes `shortest_augmenting_path` takes a twentieth of the
time of the default algorithm.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice

import networkx as nx
from networkx.algorithms.flow import shortest_augmenting_path

from router.decision import Hop, HopKind
from router.planning.topology import Arc

SINK = "*"
"""The name of an artificial vertex of the flow network, to which every exit (smart host or MX host) is connected."""
SOURCE = "+"
"""The name of an artificial vertex of the flow network, which is connected to every node at which mail enters."""
PATHS_MAX = 4
OVER_RESERVE = " (reserve)"
"""What follows a path that passes a reserve, where it is shown."""


@dataclass(frozen=True, slots=True)
class Bound:
    """The most mail per second that the cluster can deliver for one destination class, and the links that limit it."""

    flow_mmps: int
    cut: tuple[tuple[str, str], ...]
    """The links that form the bottleneck (a minimum cut).

    Each is the sending node's node id, paired with an exit's hop id or a peer's node id.
    """


def without_idle_reserves(
    arcs: Sequence[Arc], no_transit: frozenset[str], spent: Collection[Hop] = ()
) -> Sequence[Arc]:
    """Return `arcs` without the reserves of the nodes that reach an exit without one. `spent` exits do not count."""
    if not any(arc.is_reserve for arc in arcs):
        return arcs
    regular = _build_network((arc for arc in arcs if not arc.is_reserve and arc.hop not in spent), no_transit)
    served = nx.ancestors(regular, SINK)
    return [arc for arc in arcs if not (arc.is_reserve and arc.origin in served)]


def compute_bound(arcs: Sequence[Arc], source: str, *, no_transit: frozenset[str] = frozenset()) -> Bound:
    """Compute the maximum flow from one node to the exits. The nodes in `no_transit` take no mail from others."""
    graph = _build_network(arcs, no_transit)
    if source not in graph:
        return Bound(0, ())
    value, (near, far) = nx.minimum_cut(graph, source, SINK, flow_func=shortest_augmenting_path)
    return Bound(int(value), tuple(sorted((tail, head) for tail in near for head in graph[tail] if head in far)))


def compute_joint_bound(arcs: Sequence[Arc], sources: Iterable[str], exits: Mapping[str, int]) -> int:
    """Compute the maximum flow from several nodes together, in milli-messages per second.

    `exits` says by hop id how much an exit takes from all nodes together. Other exits are limited only by their links.
    """
    graph = _build_network(arcs)
    for hop_id in graph.pred[SINK].keys() & exits.keys():
        graph[hop_id][SINK]["capacity"] = exits[hop_id]
    graph.add_node(SOURCE)
    graph.add_edges_from((SOURCE, source) for source in sorted(set(sources)) if source in graph)
    return int(nx.maximum_flow_value(graph, SOURCE, SINK, flow_func=shortest_augmenting_path))


def find_paths(arcs: Sequence[Arc], source: str, *, no_transit: frozenset[str] = frozenset()) -> list[list[str]]:
    """Find the best `PATHS_MAX` simple paths from a node to the exits. Each is node ids, then the exit's hop id."""
    graph = _build_network(arcs, no_transit)
    if source not in graph or not nx.has_path(graph, source, SINK):
        return []
    return [path[:-1] for path in islice(nx.shortest_simple_paths(graph, source, SINK, weight="weight"), PATHS_MAX)]


class PeerPaths:
    """The paths with the fewest transfers between nodes. Those in `no_transit` take no mail from others."""

    def __init__(self, arcs: Iterable[Arc], no_transit: frozenset[str]) -> None:
        self._graph = _build_network((arc for arc in arcs if arc.hop.kind is HopKind.PEER), no_transit)
        self._paths: dict[str, dict[str, list[str]]] = {}

    def find(self, relay: str) -> dict[str, list[str]]:
        """Return the path from a node to each other node that its mail can reach, by the node id at its end."""
        if relay not in self._paths:
            paths = nx.single_source_shortest_path(self._graph, relay) if relay in self._graph else {}
            self._paths[relay] = {peer: path for peer, path in paths.items() if peer != relay}
        return self._paths[relay]


def _build_network(arcs: Iterable[Arc], no_transit: frozenset[str] = frozenset()) -> nx.DiGraph[str]:
    """Build a flow network in which every exit leads to `SINK`."""
    graph: nx.DiGraph[str] = nx.DiGraph()
    for arc in arcs:
        if arc.head not in no_transit:
            graph.add_edge(arc.origin, arc.head, capacity=arc.capacity_mmps, weight=arc.weight + arc.terms.cost)
        if arc.hop.kind is not HopKind.PEER:
            graph.add_edge(arc.head, SINK, weight=0)  # to networkx, an edge without a capacity has no limit
    graph.add_node(SINK)
    return graph
