"""The members with their zones, and the neighbours that the overlay gives this node. Pure.

Members are nodes whose NODE record is held. A simulation of thousands gives all its machines one dictionary of zones;
the first machine that sees a change goes on with a copy.

Which members have sessions with each other. Every node computes it from the same member list. Pure.

Up to `MESH_MAX` members all are neighbours. Above, members stand on 3 hash rings (4 above 500), the
first one sorted by zone so that most of its edges stay inside a zone; neighbours are the next ones on both sides of
each ring (a union of random cycles is an expander: Law and Siu, INFOCOM 2003). Neighbourhood is symmetric, because a
node is the predecessor of its successor. A member that cannot be reached is stepped over from both sides.
"""

from __future__ import annotations

import hashlib
from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass

from gossip.linkstate import NodeId
from gossip.protocol.database import LinkStateDatabase

MESH_MAX = 7
"""Members with a full mesh."""
RINGS = 3
RINGS_LARGE = 4
LARGE = 500
STEPS_MAX = 64
"""Members stepped over on one side of a ring at most."""

Place = tuple[str, int, NodeId]
"""Order on a ring: zone (empty but on the first), hash, node id."""


@dataclass(frozen=True, slots=True)
class Rings:
    """All members on each ring, sorted."""

    rings: tuple[tuple[Place, ...], ...]
    count: int

    @classmethod
    def of(cls, zones: Mapping[NodeId, str]) -> Rings:
        """Rings of members by zone."""
        number = RINGS_LARGE if len(zones) > LARGE else RINGS
        rings = tuple(tuple(sorted(_place(ring, node, zone) for node, zone in zones.items())) for ring in range(number))
        return cls(rings, len(zones))

    def members(self) -> list[NodeId]:
        """All members."""
        return [node for _, _, node in self.rings[0]]

    def neighbours(self, node: NodeId, zone: str, skipped: Callable[[NodeId], bool]) -> list[NodeId]:
        """The neighbours of a member, nearest first, without those that are `skipped`. Distinct."""
        if self.count <= MESH_MAX:
            return [member for member in self.members() if member != node]
        found: dict[NodeId, None] = {}
        for number, ring in enumerate(self.rings):
            at = bisect_left(ring, _place(number, node, zone))
            for step in (1, -1):
                for distance in range(1, min(STEPS_MAX, len(ring))):
                    candidate = ring[(at + step * distance) % len(ring)][2]
                    if candidate != node and not skipped(candidate):
                        found[candidate] = None
                        break
        return list(found)


def _place(ring: int, node: NodeId, zone: str) -> Place:
    digest = hashlib.blake2b(f"{ring}/{node}".encode(), digest_size=8).digest()
    return (zone if ring == 0 else "", int.from_bytes(digest, "big"), node)


RingsOf = Callable[[int, dict[NodeId, str]], Rings]
"""Rings of members by zone. The number identifies the set of members, so that a result can be cached."""


class Membership:
    """The members that this node knows. `shared` are the zones of `database`, also used by other machines."""

    def __init__(
        self, node_id: NodeId, database: LinkStateDatabase, shared: dict[NodeId, str] | None, rings_of: RingsOf | None
    ) -> None:
        self._node_id = node_id
        self._zones = shared if shared is not None else _zones_of(database)
        self._shared = shared is not None
        self._rings_of: RingsOf = rings_of or (lambda _, zones: Rings.of(zones))
        self._rings = Rings.of({node_id: ""})
        self.stale = True
        """Members or zones changed since the last `neighbours`."""

    def __len__(self) -> int:
        return len(self._zones)

    def __iter__(self) -> Iterator[NodeId]:
        return iter(self._zones)

    def adopt(self, rings: Rings) -> None:
        """Take rings that were computed for the current members."""
        self._rings, self.stale = rings, False

    def record(self, node: NodeId, zone: str) -> bool:
        """A NODE record names a zone; True if its origin is a new member."""
        if self._zones.get(node) == zone:
            return False
        new = node not in self._zones
        self._writable_zones()[node] = zone
        self.stale = True
        return new

    def remove(self, node: NodeId) -> bool:
        """Its NODE record is gone; True if it was a member."""
        if self._writable_zones().pop(node, None) is None:
            return False
        self.stale = True
        return True

    def neighbours(self, stepped_over: Callable[[NodeId], bool]) -> frozenset[NodeId] | None:
        """Neighbours that can be reached, and the lost ones that they replace; None before this node is a member."""
        if self.stale:
            self.stale = False
            self._rings = self._rings_of(hash(frozenset(self._zones.items())), self._zones)
        zone = self._zones.get(self._node_id)
        if zone is None:
            return None
        named = self._rings.neighbours(self._node_id, zone, lambda _: False)
        have = self._rings.neighbours(self._node_id, zone, stepped_over)
        return frozenset(named) | frozenset(have)

    def _writable_zones(self) -> dict[NodeId, str]:
        """The zones, to be changed: no longer shared with other machines."""
        if self._shared:
            self._shared, self._zones = False, dict(self._zones)
        return self._zones


def _zones_of(database: LinkStateDatabase) -> dict[NodeId, str]:
    infos = ((node, database.info(node)) for node in database.nodes())
    return {node: info.zone for node, info in infos if info is not None}
