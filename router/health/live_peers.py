"""Selects the other nodes whose reports about a host count.

A *live peer* is a member that has not left the cluster and is not unreachable (*away*). The last report of a departed
or unreachable node no longer changes, so it says nothing about the present. Limits are different: an unreachable member
may still be sending, and keeps its part of them (`router.limits.presence`).
"""

from collections.abc import Iterable
from typing import NamedTuple

from gossip.linkstate import NodeRecord, Snapshot
from router.limits.presence import identify_machine

OWN_MACHINE = ""
"""The name of this node's machine. Its other workers share this node's links."""


class LivePeer(NamedTuple):
    node: NodeRecord
    machine: str


def is_live_peer(node: NodeRecord, snapshot: Snapshot) -> bool:
    return not node.info.left and node.node_id not in snapshot.away


def list_live_peers(node_id: str, others: Iterable[NodeRecord], snapshot: Snapshot) -> list[LivePeer]:
    """Return those of the `others` whose reports count for the node `node_id`, each with its machine."""
    own = next((identify_machine(node) for node in snapshot.nodes if node.node_id == node_id), None)
    present = (node for node in others if is_live_peer(node, snapshot))
    return [
        LivePeer(node, OWN_MACHINE if identify_machine(node) == own else identify_machine(node)) for node in present
    ]
