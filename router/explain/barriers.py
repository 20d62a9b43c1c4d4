"""Finds what keeps this node's mail from another node, however many nodes lie on the way.

The search goes backwards from that node, along the links that have ever worked, until it meets the nodes that mail
still reaches. A link that has never been open explains nothing, because the mail did not need it before.
"""

from collections.abc import Iterator
from typing import NamedTuple

from gossip.linkstate import NodeInfo
from router.choice.views.peer_network import PeerNetwork
from router.planning.topology import refuses_transit
from router.policy import ANY_WAY, RoutePolicy


class Barrier(NamedTuple):
    """A node on the way that mail cannot enter."""

    node_id: str
    info: NodeInfo
    is_away: bool
    sender_id: str
    """The node whose link leads to it. The link is at fault unless the node `is_out`."""

    @property
    def is_out(self) -> bool:
        """Whether the node takes mail from no other node."""
        return self.is_away or refuses_transit(self.info)


def find_barriers(network: PeerNetwork, target: str, policy: RoutePolicy = ANY_WAY) -> list[Barrier]:
    """Return what keeps mail with a policy from the member `target`, the nodes before the links.

    The list is empty if a path leads there, or if the policy forbids that node. It ends with the nodes nearest to the
    target that are out. If no way is known, the direct link is blamed.
    """
    topology = network.topology
    forbidden = topology.list_forbidden_relays(policy) if policy.judges_relays else {}
    search = network.search(topology.list_excluded_relays(policy) - {network.node_id})
    if search.reaches(target) or target in forbidden or target not in topology.members:
        return []
    barriers: dict[str, Barrier] = {}
    seen = {target, *forbidden}
    is_alone = all(link.has_never_answered for link in network.links.values())
    heads = [] if is_alone else [target]
    while heads and not any(barrier.is_out for barrier in barriers.values()):
        links = [(tail, head) for head in heads for tail in _list_senders(network, head)]
        for tail, head in links:
            if search.reaches(tail) and head not in barriers:
                barriers[head] = _build_barrier(network, tail, head)
        heads = sorted({tail for tail, _ in links if tail not in seen and not search.reaches(tail)})
        seen.update(heads)
    found = barriers.values() or [_build_barrier(network, network.node_id, target)]
    return sorted(found, key=lambda barrier: not barrier.is_out)


def _list_senders(network: PeerNetwork, head: str) -> Iterator[str]:
    """Yield the nodes whose links to a node work, or once did. This node comes first."""
    if head in network.links and not network.links[head].has_never_answered:
        yield network.node_id
    for tail, edge in sorted(network.topology.graph.pred[head].items()):
        is_left_out = edge["link"].is_reserve and not network.with_reserves
        if tail != network.node_id and not (edge["link"].has_never_answered or is_left_out):
            yield tail


def _build_barrier(network: PeerNetwork, tail: str, head: str) -> Barrier:
    info = network.topology.graph.nodes[head]["info"]
    return Barrier(head, info, is_away=info.left or head in network.topology.snapshot.away, sender_id=tail)
