"""Tracks the members of the cluster, and computes which of them keep gossip sessions with each other (the overlay).

A member is a node whose NODE record is stored. Every node computes the overlay from the same list of members. Up to
`MESH_MAX` members, all are neighbours. Larger clusters are placed on 3 hash rings (4 above 500 members), and a member's
neighbours are the next ones on both sides of each ring. A union of random cycles is an expander (Law and Siu, INFOCOM
2003). The first ring is sorted by zone, so that most of its edges stay inside a zone. The relation is symmetric, and an
unreachable member is skipped from both sides.
"""

import hashlib
from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from gossip.linkstate import NodeId
from gossip.protocol.database import LinkStateDatabase

MESH_MAX = 7
"""In a cluster of up to this many members, every member has a gossip session with every other one."""
RINGS = 3
"""The number of hash rings. Each ring gives a member two gossip neighbours."""
RINGS_LARGE = 4
"""The number of hash rings in a cluster of more than `LARGE` members."""
LARGE = 500
STEPS_MAX = 64
"""Most unreachable members that are skipped in each direction of a hash ring when looking for a gossip neighbour."""


class Place(NamedTuple):
    """A member's position on a hash ring. Rings are sorted by these fields."""

    zone: str
    """The member's zone on the first ring; empty on the other rings."""
    position: int
    """A hash of the ring's number and the node id."""
    node: NodeId


@dataclass(frozen=True, slots=True)
class Rings:
    """The hash rings that determine gossip neighbours.

    Each ring has all members, in a different order. Members that are adjacent on any ring keep a session with each
    other.
    """

    rings: tuple[tuple[Place, ...], ...]
    count: int

    @classmethod
    def of(cls, zones: Mapping[NodeId, str]) -> Rings:
        """Place the members on the rings. `zones` maps each member to its zone."""
        number = RINGS_LARGE if len(zones) > LARGE else RINGS
        rings = tuple(tuple(sorted(_place(ring, node, zone) for node, zone in zones.items())) for ring in range(number))
        return cls(rings, len(zones))

    def members(self) -> list[NodeId]:
        return [place.node for place in self.rings[0]]

    def neighbours(self, node: NodeId, zone: str, skipped: Callable[[NodeId], bool]) -> list[NodeId]:
        """Return the distinct neighbours of a member, passing over those for which `skipped` is true."""
        if self.count <= MESH_MAX:
            return [member for member in self.members() if member != node]
        neighbours: dict[NodeId, None] = {}
        for number, ring in enumerate(self.rings):
            at = bisect_left(ring, _place(number, node, zone))
            for step in (1, -1):
                for distance in range(1, min(STEPS_MAX, len(ring))):
                    candidate = ring[(at + step * distance) % len(ring)].node
                    if candidate != node and not skipped(candidate):
                        neighbours[candidate] = None
                        break
        return list(neighbours)


def _place(ring: int, node: NodeId, zone: str) -> Place:
    digest = hashlib.blake2b(f"{ring}/{node}".encode(), digest_size=8).digest()
    return Place(zone if ring == 0 else "", int.from_bytes(digest, "big"), node)


RingsOf = Callable[[int, dict[NodeId, str]], Rings]
"""A function that builds the hash rings which determine gossip neighbours.

Its arguments are a cache key for the set of members, and the zone of each member.
"""


class Membership:
    """The members that this node knows.

    A simulation of thousands of nodes passes one dictionary of zones to all of them as `shared`. A node copies it
    before its first change.
    """

    def __init__(
        self, node_id: NodeId, database: LinkStateDatabase, shared: dict[NodeId, str] | None, rings_of: RingsOf | None
    ) -> None:
        self._node_id = node_id
        self._zones = shared if shared is not None else _zones_of(database)
        self._shared = shared is not None
        self._rings_of: RingsOf = rings_of or (lambda _, zones: Rings.of(zones))
        self._rings = Rings.of({node_id: ""})
        self.stale = True
        """Whether members or their zones have changed, so that the gossip neighbours must be computed again."""

    def __len__(self) -> int:
        return len(self._zones)

    def __iter__(self) -> Iterator[NodeId]:
        return iter(self._zones)

    def adopt(self, rings: Rings) -> None:
        """Use hash rings that were already computed for the current members, instead of computing them again."""
        self._rings = rings
        self.stale = False

    def record(self, node: NodeId, zone: str) -> bool:
        """Record the zone of a member. Return True if the member is new."""
        if self._zones.get(node) == zone:
            return False
        new = node not in self._zones
        self._writable_zones()[node] = zone
        self.stale = True
        return new

    def remove(self, node: NodeId) -> bool:
        """Remove a node whose NODE record is gone. Return True if it was a member."""
        if self._writable_zones().pop(node, None) is None:
            return False
        self.stale = True
        return True

    def neighbours(self, stepped_over: Callable[[NodeId], bool]) -> frozenset[NodeId] | None:
        """Return the members with which this node should have sessions; None while it is not a member itself.

        These are its regular neighbours, and a substitute for each one that `stepped_over` reports as unreachable.
        """
        if self.stale:
            self.stale = False
            self._rings = self._rings_of(hash(frozenset(self._zones.items())), self._zones)
        zone = self._zones.get(self._node_id)
        if zone is None:
            return None
        regular = self._rings.neighbours(self._node_id, zone, lambda _: False)
        with_substitutes = self._rings.neighbours(self._node_id, zone, stepped_over)
        return frozenset(regular) | frozenset(with_substitutes)

    def _writable_zones(self) -> dict[NodeId, str]:
        """Return the zones for changing, after copying them if they are shared with other machines."""
        if self._shared:
            self._shared = False
            self._zones = dict(self._zones)
        return self._zones


def _zones_of(database: LinkStateDatabase) -> dict[NodeId, str]:
    infos = ((node, database.info(node)) for node in database.nodes())
    return {node: info.zone for node, info in infos if info is not None}
