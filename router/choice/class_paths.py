"""Applies the search for paths (`router.planning.ways`) to the exits of one class. This module does no I/O.

Each result is computed when a message first needs it. A relay whose own exit is free needs none.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from router.choice.class_view import Way
from router.decision import BACKUP_COST, MX, Hop
from router.links.measured_link import MeasuredLink
from router.planning.topology import Arc, Topology
from router.planning.ways import Search, find_behind, find_next_lengths

Trace = tuple[str, ...]
TRACES_MAX = 256
"""Most traces whose results are remembered for one class."""


@dataclass(slots=True)
class ClassPaths:
    """The paths from one relay to the exits of a class, for as long as the graph does not change."""

    node_id: str
    topology: Topology
    search: Callable[[frozenset[str]], Search]
    """Returns the paths to all relays that enter none of the given ones."""
    peers: Mapping[str, MeasuredLink]
    exits: tuple[MeasuredLink, ...]
    own: Sequence[Arc]
    """The open links among `exits`."""
    elsewhere: Sequence[Arc]
    """The links of other relays to the exits of the class."""
    closed: frozenset[str]
    """The relays that take no such mail."""
    draining: bool
    _ways: dict[tuple[Trace, bool], Sequence[Way]] = field(default_factory=dict)
    _exits: dict[Trace, tuple[MeasuredLink, ...]] = field(default_factory=dict)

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

    def find_exits(self, trace: Trace) -> tuple[MeasuredLink, ...]:
        """Return the exits for which a message has come here. The last relay in `trace` feeds the rest another way."""
        if trace[-1:] not in self._exits:
            self._exits[trace[-1:]] = self._leave_out_fed(trace[-1])
        return self._exits[trace[-1:]]

    def _search_ways(self, behind: frozenset[str], feeding: frozenset[str]) -> Sequence[Way]:
        """Return the ways that avoid the relays `behind` a message, to exits that those in `feeding` do not feed."""
        # Each relay has its own connections to MX hosts, so one that feeds them does not keep others from doing so.
        fed = {arc.hop for arc in self.elsewhere if arc.origin in feeding and not arc.full and arc.hop.kind is not MX}
        arcs = [*(arc for arc in self.own if arc.hop.kind is not MX), *self.elsewhere]
        if self.draining:  # it does not wait for room, so its mail is spread over all relays that have exits
            arcs = [replace(arc, full=True) for arc in self.elsewhere]
        # A relay that has died still advertises its exits, which must not keep mail from the backups.
        regular = (arc.origin for arc in (*self.own, *self.elsewhere) if arc.weight < BACKUP_COST)
        has_backup = any(arc.weight >= BACKUP_COST for arc in arcs)
        has_regular = has_backup and any(it == self.node_id or self.search(self.closed).reaches(it) for it in regular)
        links: dict[Hop, list[Arc]] = {}
        for arc in arcs:
            if arc.hop not in fed and (arc.weight < BACKUP_COST or not has_regular):
                links.setdefault(arc.hop, []).append(arc)
        if not (links and self.elsewhere):
            return ()
        search, found = self.search((self.closed | behind) - {self.node_id}), dict[str, dict[Hop, float]]()
        for hop, into in links.items():
            for path in reversed(search.choose_paths(into)):
                found.setdefault(path.first, {})[hop] = path.length
        ways = [Way(self.peers[first], min(to.values()), frozenset(to)) for first, to in found.items() if first]
        return sorted(ways, key=lambda way: (way.length, way.edge.hop.id))

    def _leave_out_fed(self, previous: str) -> tuple[MeasuredLink, ...]:
        """Return the exits without those to which a relay has a shorter path, or all if none would be left."""
        lengths = find_next_lengths(self.topology, previous, self.closed)
        here = lengths.get(self.node_id, math.inf)
        mine = {arc.hop: (here + arc.weight, self.node_id) for arc in self.own}
        rivals = [arc for arc in self.elsewhere if arc.hop in mine and arc.origin in lengths and not arc.full]
        fed = {arc.hop for arc in rivals if (lengths[arc.origin] + arc.weight, arc.origin) < mine[arc.hop]}
        is_needed = here < math.inf and any(arc.hop not in fed and arc.weight < BACKUP_COST for arc in self.own)
        return tuple([edge for edge in self.exits if edge.hop not in fed]) if is_needed else self.exits
