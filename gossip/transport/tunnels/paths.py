"""Chooses the nodes through which a tunnel leads to a member, and the time for that path. This module does no I/O.

A gossip session between two nodes shows that they have a link. Its absence shows little, because a node in a large
cluster has sessions with only a few others. So a link without a session is tried too, but later. A path over a
reserve comes after all others.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from itertools import pairwise

from gossip.linkstate import NodeId, NodeInfo
from gossip.machines import machine_name
from gossip.settings import DELAY_MAX_S

FORWARDERS_MAX = 3
"""Most nodes between the two ends of a tunnel."""
PATHS_MAX = 3
"""Most paths that are tried for one connection."""
UNPROVEN_COST = FORWARDERS_MAX + 2
"""The cost of a link without a session. Any path along sessions costs less, since each of its links costs 1."""
RESERVE_COST = UNPROVEN_COST * (FORWARDERS_MAX + 1)
"""What a reserve adds to the cost of its link. Any path without one costs less."""
ROUND_TRIPS_OF_CALL = 8
"""About four round trips of each link open a tunnel. Three more of the whole path connect through it, and call."""

Path = tuple[NodeId, ...]
"""The nodes of a tunnel after the one that opens it. The last is the target."""


def compute_delay_s(round_trip_s: float) -> float:
    """Return the time that a first call spends on a path with this round trip."""
    return min(ROUND_TRIPS_OF_CALL * round_trip_s, DELAY_MAX_S)


@dataclass(frozen=True, slots=True)
class Network:
    """The running members, as the node `own` sees them. `infos` and `sessions` have an entry for each, itself too."""

    own: NodeId
    infos: Mapping[NodeId, NodeInfo]
    sessions: Mapping[NodeId, Collection[NodeId]]
    round_trips_s: Mapping[frozenset[NodeId], float] = field(default_factory=dict)
    """The round trips of the links for which one is known."""

    def list_paths(self, target: NodeId) -> list[Path]:
        """Return the paths to a member through nodes that forward calls, the most promising first."""
        forwarders = [node for node, info in self.infos.items() if info.forwards_calls]
        return self._search(target, forwarders)[:PATHS_MAX]

    def list_ways(self, target: NodeId) -> list[Path]:
        """Return the paths of `list_paths`, and the direct link if it is a reserve. Those over reserves come last."""
        paths = self.list_paths(target)
        if target in self.infos and self.has_reserve((target,)) and self._may_extend((), target):
            paths.append((target,))
        return sorted(paths, key=self._compute_cost)

    def list_regular(self, target: NodeId) -> set[Path]:
        """Return the paths to a member that follow sessions and pass no reserve, with the direct link if it does."""
        paths = [(target,), *self.list_paths(target)] if target in self.infos else []
        return {path for path in paths if self.follows_sessions(path) and not self.has_reserve(path)}

    def has_only_reserves_beside(self, target: NodeId) -> bool:
        """Return True if the direct link is the only regular path to a member, and another path passes a reserve."""
        has_reserves = any(info.reserves for info in self.infos.values())  # spares most clusters the search
        if not has_reserves or self.list_regular(target) != {(target,)}:
            return False
        return any(map(self.has_reserve, self.list_paths(target)))

    def has_reserve(self, path: Path) -> bool:
        """Return True if a link of a path is a reserve."""
        infos = [self.infos[node] for node in (self.own, *path)]
        return any(one.has_reserve_to(other) for one, other in pairwise(infos))

    def list_obstacles(self, target: NodeId) -> list[str]:
        """Return the names of the nodes that would have to forward calls, so that sessions lead to a member."""
        paths = (path for path in self._search(target, self.infos) if self.follows_sessions(path))
        lacking = ([node for node in path[:-1] if not self.infos[node].forwards_calls] for path in paths)
        infos = (self.infos[node] for node in min(lacking, key=len, default=[]))
        return list(dict.fromkeys(machine_name(info) for info in infos))

    def follows_sessions(self, path: Path) -> bool:
        """Return True if each link of a path has a gossip session."""
        return all(other in self.sessions.get(one, ()) for one, other in pairwise((self.own, *path)))

    def estimate_delay_s(self, path: Path) -> float:
        """Return the time that a first call along a path spends on its links.

        A link without a session counts like the longest one that is known.
        """
        longest_s = max(self.round_trips_s.values(), default=0.0)
        round_trip_s = sum(
            self.round_trips_s.get(frozenset((one, other)), 0.0 if other in self.sessions.get(one, ()) else longest_s)
            for one, other in pairwise((self.own, *path))
        )
        return compute_delay_s(round_trip_s)

    def _search(self, target: NodeId, forwarders: Collection[NodeId]) -> list[Path]:
        """Return the cheapest path to a member for each of the `forwarders` that can be its last, by their cost."""
        if target not in self.infos:
            return []
        others = sorted(set(forwarders) - {self.own, target})
        best: dict[NodeId, Path] = {}
        for _ in range(FORWARDERS_MAX):
            starts: list[Path] = [(), *best.values()]
            for node in others:
                paths = ((*start, node) for start in starts if node not in start and self._may_extend(start, node))
                if cheapest := min(paths, key=self._compute_cost, default=None):
                    best[node] = cheapest
        whole = ((*path, target) for path in best.values() if self._may_extend(path, target))
        return sorted(whole, key=self._compute_cost)

    def _may_extend(self, path: Path, node: NodeId) -> bool:
        return self.infos[path[-1] if path else self.own].may_dial(self.infos[node])

    def _compute_cost(self, path: Path) -> int:
        return sum(self._compute_link_cost(one, other) for one, other in pairwise((self.own, *path)))

    def _compute_link_cost(self, one: NodeId, other: NodeId) -> int:
        cost = 1 if other in self.sessions[one] else UNPROVEN_COST
        return cost + RESERVE_COST if self.infos[one].has_reserve_to(self.infos[other]) else cost
