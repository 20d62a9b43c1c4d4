"""Tracks which of this node's links are reserves, such as metered lines, and whether gossip needs them now.

A session on a reserve *rests* while each end reaches the other without any reserve. It then carries no records, and
only a rare hello that tests the line. It stays advertised, so no member seems lost at the moment when the other way
fails. Either end wakes the session with its next hello. This module does no I/O.
"""

from collections.abc import Iterable

from gossip.linkstate import NodeId, NodeInfo, count_reserve_links
from gossip.protocol.database import LinkStateDatabase

REST_S = 20
"""The pause between two hellos on a resting session. With a higher value, a failed reserve is noticed later.

The workers of two machines have a session for each pair, so each of these pauses that many times as long.
"""
REST_MAX_S = 240
"""The longest such pause. With a higher value, a carrier's NAT may forget the connection."""


class Reserves:
    """Says which links are reserves, by the members' records. `own` is what this node says about itself."""

    def __init__(self, node_id: NodeId, database: LinkStateDatabase) -> None:
        self._node_id = node_id
        self._database = database
        self.own: NodeInfo | None = None
        self._link_counts: dict[NodeId, int] = {}
        """The members at the other ends of this node's reserves, each with the number of links on its line."""
        self._declaring: set[NodeId] = set()
        """The members whose records name reserves."""
        self.needed_for: frozenset[NodeId] = frozenset()
        """The members that gossip reaches only over some reserve."""

    def __bool__(self) -> bool:
        """Return True if any member has a reserve."""
        return bool(self._declaring)

    def __contains__(self, peer: NodeId) -> bool:
        """Return True if this node's link to a member is a reserve."""
        return peer in self._link_counts

    def record(self, node: NodeId, info: NodeInfo) -> bool:
        """Take in what a member, or this node, says about itself. Return True if that may change the reserves."""
        if node == self._node_id:
            self.own = info
        had_any = bool(self)
        if info.reserves:
            self._declaring.add(node)
        else:
            self._declaring.discard(node)
        return had_any or bool(self)

    def update(self) -> None:
        """Work out which links of this node are reserves, after a change of the members."""
        self._link_counts = {}
        if self and self.own is not None:
            infos = {node: self._database.info(node) for node in self._database.nodes() if node != self._node_id}
            self._link_counts = count_reserve_links(self.own, {node: info for node, info in infos.items() if info})

    def list_regular_peers(self, node: NodeId) -> Iterable[NodeId]:
        """Return the peers with which a member advertises a session that is not on a reserve."""
        info = self._database.info(node)
        if info is None:
            return []
        infos = {peer: self._database.info(peer) for peer in self._database.sessions(node)}
        return [peer for peer, other in infos.items() if other is not None and not info.has_reserve_to(other)]

    def compute_rest_s(self, peer: NodeId) -> int:
        """Return the pause between hellos that this node offers a peer, or 0 if their session must not rest."""
        if peer not in self or peer in self.needed_for:
            return 0
        return min(REST_MAX_S, REST_S * self._link_counts[peer])
