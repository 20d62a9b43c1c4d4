"""The members with their zones, and the neighbours that the overlay gives this node. Pure.

Members are nodes whose NODE record is held. A simulation of thousands gives all its machines one dictionary of zones;
the first machine that sees a change goes on with a copy.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from gossip.linkstate import NodeId
from gossip.protocol.database import LinkStateDatabase
from gossip.protocol.overlay import Rings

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
