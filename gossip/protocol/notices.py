"""Tracks the members that were removed from the cluster, and those whose key is in use on two machines.

A member is removed when an operator forgets it, or when it has left for good. Every node that learns of a removal saves
it and advertises it too. So the removal outlives the node that began it, and reaches nodes that were off for months.

A removal is not a revocation. It covers the member's runs up to an epoch, and a member that starts again has a newer
one. It applies only while the member is away, so nobody can hide a node that works.
"""

from collections.abc import Container, Iterable
from dataclasses import dataclass, field

from gossip.linkstate import Forgotten, NodeId, Notices
from gossip.protocol.database import LinkStateDatabase
from gossip.protocol.roster import Roster
from gossip.wire.payloads import NOTICES_MAX

REMOVALS_MAX = 1000
"""Most removals that a node keeps. Those with the lowest epochs, which are the oldest, are dropped first."""


@dataclass(slots=True)
class NoticeBoard:
    """Combines this node's notices about other members with those that the other nodes advertise."""

    database: LinkStateDatabase
    roster: Roster
    removals: dict[NodeId, Forgotten] = field(default_factory=dict)
    """The removals that apply, the oldest first."""
    duplicated: tuple[NodeId, ...] = ()
    """The members that this node has seen on two machines."""
    advertised: dict[NodeId, Forgotten] = field(default_factory=dict)
    """The latest removal of each member that any node advertises, even if it no longer applies."""
    _reporters: dict[NodeId, tuple[NodeId, ...]] = field(default_factory=dict)

    def read(self) -> None:
        """Read the notices of all nodes from the database. Call this after a NOTICES record has changed."""
        notices = self.database.notices()
        reporters: dict[NodeId, list[NodeId]] = {}
        self.advertised = _keep_latest({item for _, payload in notices for item in payload.forgotten})
        for origin, payload in notices:
            for node in payload.duplicated:
                reporters.setdefault(node, []).append(origin)
        self._reporters = {node: tuple(origins) for node, origins in reporters.items()}

    def update(self, new: Iterable[Forgotten], present: Container[NodeId]) -> None:
        """Keep the `new` and the advertised removals, except those of members that are `present` or have restarted."""
        latest = _keep_latest([*self.removals.values(), *self.advertised.values(), *new])
        applying = [node for node, removal in latest.items() if node not in present and self._applies(removal)]
        self.removals = {node: latest[node] for node in applying[-REMOVALS_MAX:]}

    def payload(self) -> Notices:
        """Return this node's notices as they are advertised, which is with the newest removals only."""
        newest = sorted(list(self.removals.values())[-NOTICES_MAX:], key=lambda item: item.retired)
        return Notices(tuple(newest), self.duplicated[:NOTICES_MAX])

    def is_removed(self, node: NodeId) -> bool:
        """Return True if a node was forgotten or has left for good, and has not restarted since."""
        return node in self.removals and self._applies(self.removals[node])

    def is_forgotten(self, node: NodeId) -> bool:
        """Return True if an operator forgot a node and it has not restarted since."""
        return self.is_removed(node) and not self.removals[node].retired

    def list_forgotten(self) -> list[NodeId]:
        """Return the nodes that an operator has forgotten and that have not restarted since."""
        return list(filter(self.is_forgotten, self.removals))

    def duplicate_reporters(self, node: NodeId) -> tuple[NodeId, ...]:
        """Return the nodes that have seen the key of `node` on two machines."""
        return self._reporters.get(node, ())

    def _applies(self, removal: Forgotten) -> bool:
        return self.roster.epoch_of(removal.node_id) <= removal.epoch


def _keep_latest(removals: Iterable[Forgotten]) -> dict[NodeId, Forgotten]:
    """Return the latest removal of each member, the oldest first. All nodes choose and sort alike."""
    latest: dict[NodeId, Forgotten] = {}
    for item in sorted(removals, key=lambda item: (item.epoch, not item.retired, item.node_id)):
        latest.pop(item.node_id, None)
        latest[item.node_id] = item
    return latest
