"""Finds the neighbours through which a relay may send mail to each exit. This module does no I/O.

Mail takes the shortest paths to each exit. If all of them have a link that is full, it also takes the next shortest
ones, and so on until one path is wide. A neighbour that is on none of these paths brings the mail no nearer to an exit.

Mail from another relay is not sent anywhere that an earlier relay could have reached directly. Each relay can therefore
search from its own position, and in a cluster where all relays reach each other there is nothing left to search.
"""

from __future__ import annotations

import heapq
from collections.abc import Collection, Iterable, Sequence
from itertools import chain, groupby, pairwise
from typing import NamedTuple

import networkx as nx

from router.planning.topology import Arc, Topology, by_ends

ENTRIES_MAX = 6
"""Most links into one relay that are considered when its shortest paths are full. The shortest ones are taken."""


class Path(NamedTuple):
    """The shortest path to a relay or an exit that begins with a certain hop."""

    length: float
    first: str
    """The node id of the neighbour with which the path begins; empty if it does not leave this relay."""
    full: bool
    """Whether one of its links is full."""


class Search:
    """The paths from one relay to all others, for any class of mail.

    `own` are the relay's links to its neighbours. No path enters a relay in `barred`.
    """

    def __init__(self, topology: Topology, node_id: str, own: Sequence[Arc], barred: Collection[str]) -> None:
        self._node_id = node_id
        self._graph = _keep_useful_links(topology, node_id, [arc for arc in own if arc.head not in barred], barred)
        self._paths: dict[str, list[Path]] = {node_id: [Path(0.0, "", False)]}

    def reaches(self, relay: str) -> bool:
        """Return True if there is a path to a relay."""
        return relay in self._graph

    def find_paths(self, relay: str) -> list[Path]:
        """Return the shortest path to a relay through each neighbour that leads there."""
        if relay not in self._paths:
            graph, found = self._graph, self._paths.setdefault(relay, [])
            if relay in graph:
                routes = nx.single_source_dijkstra_path(graph.reverse(copy=False), relay)
                for first in graph.succ[self._node_id].keys() & routes.keys():
                    links = [graph[head][tail] for tail, head in pairwise((*routes[first], self._node_id))]
                    found.append(Path(sum(link["weight"] for link in links), first, any(it["full"] for it in links)))
        return self._paths[relay]

    def choose_paths(self, links: Iterable[Arc]) -> list[Path]:
        """Return the paths that mail may take to one exit, given the `links` by which relays reach that exit.

        One relay is enough for an exit unless its link or its paths are full. More would only compete for the exit.
        """
        by_relay = [
            sorted(Path(path.length + link.weight, path.first, path.full or link.full) for path in found)
            for link in sorted(links, key=by_ends)
            if (found := self.find_paths(link.origin))
        ]
        nearest = min(by_relay, key=lambda paths: paths[0].length, default=[])
        is_wide = any(not path.full and path.length == nearest[0].length for path in nearest)
        paths = nearest if is_wide else sorted(chain.from_iterable(by_relay))
        chosen: list[Path] = []
        for _, equals in groupby(paths, lambda path: path.length):
            chosen += equals
            if not all(path.full for path in chosen):
                break
        return chosen


def find_behind(topology: Topology, trace: Sequence[str]) -> frozenset[str]:
    """Return the relays that a message has visited, and those that these could have reached without a detour."""
    arcs = (arc for relay in trace for arc in topology.peer_arcs.get(relay, {}).values())
    return frozenset([*trace, *(arc.head for arc in arcs if arc.needs_no_detour)])


def find_next_lengths(topology: Topology, relay: str, closed: Collection[str]) -> dict[str, float]:
    """Return the distances from a relay to itself, and to the neighbours to which it has a link that is not full."""
    arcs = topology.peer_arcs.get(relay, {}).values()
    return {arc.head: arc.weight for arc in arcs if not arc.full and arc.head not in closed} | {relay: 0.0}


def _keep_useful_links(
    topology: Topology, node_id: str, own: Sequence[Arc], barred: Collection[str]
) -> nx.DiGraph[str]:
    """Return a small graph with the shortest paths from a relay, and with other links where those paths are full."""
    direct = {arc.head for arc in own if arc.needs_no_detour}
    entries = {
        relay: [arc for arc in topology.arcs_into(relay) if arc.origin != node_id and arc.origin not in barred]
        for relay in topology.members.difference(barred, direct, [node_id])
    }
    for arc in own:
        entries.setdefault(arc.head, []).append(arc)
    graph: nx.DiGraph[str] = nx.DiGraph()
    graph.add_node(node_id)
    graph.add_weighted_edges_from((arc.origin, relay, arc.weight) for relay, arcs in entries.items() for arc in arcs)
    lengths = nx.single_source_dijkstra_path_length(graph, node_id)
    graph.clear()
    graph.add_node(node_id)
    wide = {node_id}
    for relay in sorted(lengths.keys() - {node_id}, key=lambda name: (lengths[name], name)):
        arcs = [arc for arc in entries[relay] if arc.origin in lengths]
        ranked = heapq.nsmallest(ENTRIES_MAX, arcs, key=lambda it: (lengths[it.origin] + it.weight, it.full, it.origin))
        shortest = [arc for arc in ranked if lengths[arc.origin] + arc.weight == lengths[relay]]
        if any(arc.origin in wide and not arc.full for arc in shortest):
            wide.add(relay)
        for arc in shortest if relay in wide else ranked:
            graph.add_edge(arc.origin, relay, weight=arc.weight, full=arc.full)
    return graph
