"""Defines a tier, which is the exits of a class that have the same cost, and finds the paths to them. It does no I/O.

Each result is computed when a message first needs it. A relay whose own exit is free needs none.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from router.decision import MX, Hop
from router.links.measured_link import MeasuredLink
from router.planning.topology import Arc, Topology
from router.planning.ways import Search, find_behind, find_next_lengths
from router.settings import BACKUP_COST

Trace = tuple[str, ...]
TRACES_MAX = 256
"""Most traces whose results are remembered for one class."""


@dataclass(frozen=True, slots=True)
class Way:
    """A neighbour that brings mail nearer to some exits."""

    link: MeasuredLink
    length: float
    """The length of the shortest path to one of those exits, from this node."""
    exits: frozenset[Hop]


@dataclass(slots=True, eq=False)
class Tier:
    """The exits of a class that have one cost, and the paths to them, for as long as the graph does not change."""

    cost: int
    hops: frozenset[Hop]
    """The exits of the tier that this relay knows of, including those that refuse the class."""
    node_id: str
    topology: Topology
    search: Callable[[frozenset[str]], Search]
    """Returns the paths to all relays that enter none of the given ones."""
    peers: Mapping[str, MeasuredLink]
    exits: tuple[MeasuredLink, ...]
    """This relay's links to the exits of the tier, sorted by hop id."""
    own: Sequence[Arc]
    """The open links among `exits`."""
    elsewhere: Sequence[Arc]
    """The links of other relays to the exits of the tier."""
    closed: frozenset[str]
    """The relays that take no such mail."""
    draining: bool
    _ways: dict[tuple[Trace, bool], Sequence[Way]] = field(default_factory=dict)
    _exits: dict[str, tuple[MeasuredLink, ...]] = field(default_factory=dict)

    @property
    def is_backup(self) -> bool:
        """Whether the tier takes no overflow."""
        return self.cost >= BACKUP_COST

    def works(self) -> bool:
        """Return True if an exit of the tier takes ordinary mail, here or at a relay that this one reaches."""
        has_own = any(link.open and not (link.limiter and link.limiter.is_used_up) for link in self.exits)
        return has_own or bool(self.find_ways(()))

    def find_latency_s(self) -> float:
        """Return the latency that the quickest open exit has without a queue; 0 if that is not known.

        The wait inside a host that has too much mail must not count, or the host would be given still more. For an
        exit that only other relays reach, their typical latency is all that is known, and it includes that wait.
        """
        own = {
            link.hop: min(link.latency.typical or 0.0, 2 * link.latency.least_s) if link.window.starting else 0.0
            for link in self.exits
            if link.open
        }
        links = [
            self.topology.graph.get_edge_data(it.origin, it.head, {}) for it in self.elsewhere if it.hop not in own
        ]
        return float(min([*own.values(), *(link.get("latency_s", 0.0) for link in links)], default=0.0))

    def find_ways(self, trace: Trace, detour: bool = False) -> Sequence[Way]:
        """Return the ways of a message that has visited the relays in `trace`, the shortest first.

        What those relays could have reached themselves is left out, except for a `detour`.
        """
        key = trace, detour and bool(trace)
        if key not in self._ways:
            if len(self._ways) >= TRACES_MAX:
                self._ways.clear()
            behind = frozenset(trace) if detour else find_behind(self.topology, trace)
            self._ways[key] = self._search_ways(behind, frozenset() if detour else behind - self.closed)
        return self._ways[key]

    def find_exits(self, trace: Trace, *, overflowed: bool = False) -> tuple[MeasuredLink, ...]:
        """Return the exits for which a message has come here. The last relay in `trace` feeds the rest another way.

        If it feeds all of them, they are all returned, unless the message has `overflowed` from this tier.
        """
        if not trace:
            return self.exits
        if trace[-1] not in self._exits:
            self._exits[trace[-1]] = self._leave_out_fed(trace[-1])
        found = self._exits[trace[-1]]
        return found if overflowed or any(link.open for link in found) else self.exits

    def _search_ways(self, behind: frozenset[str], feeding: frozenset[str]) -> Sequence[Way]:
        """Return the ways that avoid the relays `behind` a message, to exits that those in `feeding` do not feed."""
        # Each relay has its own connections to MX hosts, so one that feeds them does not keep others from doing so.
        fed = {arc.hop for arc in self.elsewhere if arc.origin in feeding and not arc.full and arc.hop.kind is not MX}
        arcs = [*(arc for arc in self.own if arc.hop.kind is not MX), *self.elsewhere]
        if self.draining:  # it does not wait for room, so its mail is spread over all relays that have exits
            arcs = [replace(arc, full=True) for arc in self.elsewhere]
        links: dict[Hop, list[Arc]] = {}
        for arc in arcs:
            if arc.hop not in fed:
                links.setdefault(arc.hop, []).append(arc)
        if not (links and self.elsewhere):
            return ()
        search, found = self.search((self.closed | behind) - {self.node_id}), dict[str, dict[Hop, float]]()
        for hop, into in links.items():
            for path in reversed(search.choose_paths(into)):
                found.setdefault(path.first, {})[hop] = path.length
        ways = [Way(self.peers[first], min(to.values()), frozenset(to)) for first, to in found.items() if first]
        return sorted(ways, key=lambda way: (way.length, way.link.hop.id))

    def _leave_out_fed(self, previous: str) -> tuple[MeasuredLink, ...]:
        """Return the exits without those to which a relay has a shorter path."""
        lengths = find_next_lengths(self.topology, previous, self.closed)
        here = lengths.get(self.node_id, math.inf)
        mine = {arc.hop: (here + arc.weight, self.node_id) for arc in self.own}
        rivals = [arc for arc in self.elsewhere if arc.hop in mine and arc.origin in lengths and not arc.full]
        fed = {arc.hop for arc in rivals if (lengths[arc.origin] + arc.weight, arc.origin) < mine[arc.hop]}
        return tuple([link for link in self.exits if link.hop not in fed]) if here < math.inf else self.exits
