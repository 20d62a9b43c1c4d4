"""Finds the peers through which a node may send mail to each exit.

Mail takes the shortest paths to each exit. If all of them have a link that is full, it also takes the next shortest
ones, and so on until one path is *wide*, which means that none of its links is full. A peer that is on none of these
paths brings the mail no nearer to an exit.

Mail from another node is not sent anywhere that an earlier node could have reached directly. Each node can therefore
search from its own position, and in a cluster where all nodes reach each other there is nothing left to search.
"""

import heapq
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import chain, groupby, pairwise
from typing import NamedTuple

import networkx as nx

from router.planning.topology import Arc, Topology, by_ends

ENTRIES_MAX = 6
"""Most links into one node that are considered when its shortest paths are full. The shortest ones are taken.

With a higher value, mail can spread over more paths, and a search takes longer.
"""


class Path(NamedTuple):
    """The shortest path to a node or an exit that begins with a certain peer."""

    length: float
    first_relay: str
    """The node id of the peer with which the path begins; empty if it does not leave this node."""
    full: bool
    """Whether one of its links is full."""
    relays: tuple[str, ...] = ()
    """The node ids of all other nodes on the path, in order. They are only shown."""

    def extend(self, arc: Arc) -> Path:
        """Return the path with one more link at its end."""
        return Path(self.length + arc.weight, self.first_relay, self.full or arc.full, self.relays)


class PathSearch:
    """The paths from one node to all others, for any class of mail.

    `own` are the node's links to its peers. No path enters a node in `avoided`. The reserves of other nodes count only
    `with_reserves`.
    """

    def __init__(
        self,
        topology: Topology,
        node_id: str,
        own: Sequence[Arc],
        avoided: Collection[str],
        *,
        with_reserves: bool = True,
    ) -> None:
        self._node_id = node_id
        entries = _list_entries(topology, node_id, own, avoided)
        if not with_reserves:
            entries = {relay: [arc for arc in arcs if not arc.is_reserve] for relay, arcs in entries.items()}
        self._graph = _build_useful_graph(node_id, entries)
        self._paths: dict[str, list[Path]] = {node_id: [Path(0.0, first_relay="", full=False)]}
        """A cache of the paths to each node."""

    def reaches(self, relay: str) -> bool:
        """Return True if there is a path to a node."""
        return relay in self._graph

    def choose_paths(self, arcs: Iterable[Arc]) -> list[Path]:
        """Return the paths that mail may take to one exit, given the links by which nodes reach that exit.

        The shortest paths are taken, and longer ones are added until one is not saturated (full). Only the nearest node
        with a link to the exit is used if it has such a shortest path, since more would only compete for the exit.
        """
        reached = [arc for arc in sorted(arcs, key=by_ends) if self._list_paths(arc.origin)]
        by_relay = [sorted(path.extend(arc) for path in self._list_paths(arc.origin)) for arc in reached]
        nearest = min(by_relay, key=lambda paths: paths[0].length, default=[])
        is_nearest_enough = any(not path.full and path.length == nearest[0].length for path in nearest)
        candidates = nearest if is_nearest_enough else sorted(chain.from_iterable(by_relay))
        chosen: list[Path] = []
        for _, equally_long in groupby(candidates, lambda path: path.length):
            chosen += equally_long
            if not all(path.full for path in chosen):
                break
        return chosen

    def _list_paths(self, relay: str) -> list[Path]:
        """Return the shortest path to a node through each peer that leads there."""
        if relay not in self._paths:
            self._paths[relay] = self._search_paths(relay) if self.reaches(relay) else []
        return self._paths[relay]

    def _search_paths(self, relay: str) -> list[Path]:
        """Search backwards from a node, which finds the paths from all of this node's peers at once."""
        graph = self._graph
        backwards = nx.single_source_dijkstra_path(graph.reverse(copy=False), relay)
        paths = []
        for peer in graph.succ[self._node_id].keys() & backwards.keys():
            edges = [graph[tail][head] for head, tail in pairwise((*backwards[peer], self._node_id))]
            length = sum(edge["weight"] for edge in edges)
            is_full = any(edge["full"] for edge in edges)
            paths.append(Path(length, peer, is_full, relays=tuple(reversed(backwards[peer]))))
        return paths


def list_within_reach(topology: Topology, trace: Sequence[str]) -> frozenset[str]:
    """Return the nodes that a message has visited, and those that these could have reached without a detour."""
    arcs = (arc for relay in trace for arc in topology.peer_arcs.get(relay, {}).values())
    return frozenset([*trace, *(arc.head for arc in arcs if arc.needs_no_detour and not arc.is_reserve)])


def measure_next_lengths(topology: Topology, relay: str, excluded: Collection[str]) -> dict[str, float]:
    """Return the distances from a node to itself, and to the peers to which it has a regular link that is not full."""
    arcs = (arc for arc in topology.peer_arcs.get(relay, {}).values() if not arc.is_reserve)
    return {arc.head: arc.weight for arc in arcs if not arc.full and arc.head not in excluded} | {relay: 0.0}


def _list_entries(
    topology: Topology, node_id: str, own: Sequence[Arc], avoided: Collection[str]
) -> dict[str, list[Arc]]:
    """Return the links by which mail from this node may enter each node.

    A node to which this node has a good link needs no other entry, which leaves out most links of a large cluster.
    """
    own = [arc for arc in own if arc.head not in avoided]
    well_linked = {arc.head for arc in own if arc.needs_no_detour}
    entries = {}
    for relay in topology.members.difference(avoided, well_linked, [node_id]):
        arcs = topology.list_arcs_into(relay)
        entries[relay] = [arc for arc in arcs if arc.origin != node_id and arc.origin not in avoided]
    for arc in own:
        entries.setdefault(arc.head, []).append(arc)
    return entries


def _build_useful_graph(node_id: str, entries: Mapping[str, Sequence[Arc]]) -> nx.DiGraph[str]:
    """Return a small graph with the shortest paths from a node, and with other links where those paths are full.

    `entries` has the links into each node. A path is wide if none of its links is full (saturated).
    """
    lengths = _measure_lengths(node_id, entries)
    graph: nx.DiGraph[str] = nx.DiGraph()
    graph.add_node(node_id)
    with_wide_path = {node_id}
    for relay in sorted(lengths.keys() - {node_id}, key=lambda name: (lengths[name], name)):
        arcs = [arc for arc in entries[relay] if arc.origin in lengths]
        arcs = heapq.nsmallest(
            ENTRIES_MAX, arcs, key=lambda arc: (lengths[arc.origin] + arc.weight, arc.full, arc.origin)
        )
        shortest = [arc for arc in arcs if lengths[arc.origin] + arc.weight == lengths[relay]]
        if any(arc.origin in with_wide_path and not arc.full for arc in shortest):
            with_wide_path.add(relay)
            arcs = shortest
        for arc in arcs:
            graph.add_edge(arc.origin, relay, weight=arc.weight, full=arc.full)
    return graph


def _measure_lengths(node_id: str, entries: Mapping[str, Sequence[Arc]]) -> Mapping[str, float]:
    """Return the length of the shortest path from this node to each node that it reaches."""
    graph: nx.DiGraph[str] = nx.DiGraph()
    graph.add_node(node_id)
    graph.add_weighted_edges_from((arc.origin, relay, arc.weight) for relay, arcs in entries.items() for arc in arcs)
    return nx.single_source_dijkstra_path_length(graph, node_id)
