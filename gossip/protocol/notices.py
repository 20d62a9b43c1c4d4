"""What nodes notice about members that cannot say it themselves: which will not return, and which exist twice. Pure.

`forget` is an operator's order: a member that is away is taken off the lists of all nodes. It is no revocation: the
order names the epoch with which the member was last heard, and a member that starts again has a newer one. It holds
only while the member is away, so that nobody can hide a node that works.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from gossip.linkstate import Forgotten, Key, Kind, NodeId, Notices
from gossip.protocol.database import LinkStateDatabase
from gossip.wire.codec import LIFETIME_MAX_S
from gossip.wire.payloads import NOTICES_MAX

KEPT_S = 2 * LIFETIME_MAX_S
"""An order is advertised this long: no record from before it lives longer, wherever it was kept."""


@dataclass(slots=True)
class NoticeBoard:
    """The notices of this node, and what those of all nodes say together."""

    database: LinkStateDatabase
    ordered: dict[NodeId, tuple[int, int]] = field(default_factory=dict)
    """Forgotten by an operator of this node: epoch, and when (Unix seconds)."""
    duplicated: tuple[NodeId, ...] = ()
    """Seen on two machines by this node."""
    _forgotten: dict[NodeId, int] = field(default_factory=dict)
    _reporters: dict[NodeId, tuple[NodeId, ...]] = field(default_factory=dict)

    def forget(self, node: NodeId, epoch: int, wall: int) -> None:
        """Record an operator's order. The oldest ones are dropped when there are too many."""
        self.ordered.pop(node, None)
        self.ordered[node] = (epoch, wall)
        while len(self.ordered) > NOTICES_MAX:
            del self.ordered[next(iter(self.ordered))]

    def expire(self, wall: int) -> bool:
        """Drop the orders that need not be advertised any more; True if there were any."""
        old = [node for node, (_, at) in self.ordered.items() if wall - at > KEPT_S]
        for node in old:
            del self.ordered[node]
        return bool(old)

    def payload(self) -> Notices:
        """The notices of this node, as they are advertised."""
        forgotten = tuple(Forgotten(node, epoch) for node, (epoch, _) in sorted(self.ordered.items()))
        return Notices(forgotten, self.duplicated[:NOTICES_MAX])

    def read(self) -> None:
        """A record of notices changed: read all of them again."""
        self._forgotten, reporters = {}, dict[NodeId, list[NodeId]]()
        for origin, notices in self.database.notices():
            for item in notices.forgotten:
                self._forgotten[item.node_id] = max(item.epoch, self._forgotten.get(item.node_id, 0))
            for node in notices.duplicated:
                reporters.setdefault(node, []).append(origin)
        self._reporters = {node: tuple(found) for node, found in reporters.items()}

    def is_forgotten(self, node: NodeId, epoch: int | None = None) -> bool:
        """True if an operator forgot the node, and nothing newer of it was heard. `epoch`: if its record is gone."""
        if node not in self._forgotten:
            return False
        record = self.database.get(Key(node, Kind.NODE))
        heard = record.version.epoch if record is not None else epoch
        return heard is None or heard <= self._forgotten[node]

    def list_forgotten(self) -> list[NodeId]:
        """Return the nodes for which `is_forgotten` is true."""
        return [node for node in self._forgotten if self.is_forgotten(node)]

    def duplicate_reporters(self, node: NodeId) -> tuple[NodeId, ...]:
        """The nodes that saw two machines with this node's key."""
        return self._reporters.get(node, ())
