"""Builds the events that `smtpmesh monitor` shows when a node's drain begins or ends.

This module does no I/O.
"""

from collections.abc import Iterator

from gossip.linkstate import NodeId, Snapshot
from gossip.status import EventKind, GossipEvent


class DrainWatch:
    """Detects nodes that began or ended a drain, by comparing successive snapshots of the link-state database."""

    def __init__(self) -> None:
        self._draining: dict[NodeId, bool] = {}

    def compare(self, snapshot: Snapshot) -> Iterator[GossipEvent]:
        """Yield an event for each node whose drain began or ended.

        Nodes that are seen for the first time cause none.
        """
        before = self._draining
        self._draining = {node.node_id: node.info.draining for node in snapshot.nodes}
        for node_id, draining in self._draining.items():
            if before.get(node_id, draining) != draining:
                yield GossipEvent(EventKind.NODE_DRAINING, node_id, "drains" if draining else "takes mail again")
