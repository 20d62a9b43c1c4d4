"""Ranks: how far each relay is from the exits of a class.

Dijkstra on plain dictionaries: it follows every change of the mesh, and building a networkx graph of a thousand relays
takes longer than the search. (The tests hold it against networkx.)
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Iterable, Mapping, Sequence

from router.decision import HopKind
from router.planning.topology import Arc


def compute_ranks(
    exits: Iterable[Arc],
    senders: Mapping[str, Sequence[tuple[str, float]]],
    *,
    without: str = "",
    no_transit: frozenset[str] = frozenset(),
) -> dict[str, float]:
    """Distance of each relay to the nearest exit of a class. Relays that reach none are missing.

    `exits`: arcs to the exits of the class; `senders`: as `Topology.senders`. `without`: a relay that is left out of
    the graph. A relay in `no_transit` takes no mail from others, but has a distance.
    """
    nearest: dict[str, float] = {}
    for arc in exits:
        if arc.origin != without and arc.weight < nearest.get(arc.origin, math.inf):
            nearest[arc.origin] = arc.weight
    waiting = [(rank, relay) for relay, rank in nearest.items()]
    heapq.heapify(waiting)
    found: dict[str, float] = {}
    while waiting:
        rank, relay = heapq.heappop(waiting)
        if relay in found:
            continue
        found[relay] = rank
        if relay in no_transit:
            continue
        for sender, weight in senders.get(relay, ()):
            through = rank + weight
            if sender not in found and sender != without and through < nearest.get(sender, math.inf):
                nearest[sender] = through
                heapq.heappush(waiting, (through, sender))
    return found


def rank_beside(own: Iterable[Arc], there: Mapping[str, float]) -> float | None:
    """Distance of a relay by its outgoing arcs; `there`: ranks of the relays that take its mail, without it."""
    ways = [
        arc.weight if arc.hop.kind is not HopKind.PEER else arc.weight + there[arc.hop.name]
        for arc in own
        if arc.hop.kind is not HopKind.PEER or arc.hop.name in there
    ]
    return min(ways, default=None)
