"""Follows whether this node sends mail over its reserves, and finds what has failed, for the warning about that."""

from collections.abc import Callable, Iterator
from itertools import islice
from typing import NamedTuple

from gossip.linkstate import HOST_PREFIX
from gossip.machines import machine_name
from router.choice.views.class_views import ClassViews
from router.choice.views.peer_network import PeerNetwork
from router.explain.barriers import Barrier, find_barriers

USED_S = 30.0
"""A reserve counts as in use for this long after a message. With less, each flap of a line is a new warning."""
CLASSES_MAX = 50
"""Most classes of which it is asked whether they still need a reserve. Each costs a routing decision."""
CAUSES_MAX = 3
"""Most failures that are named."""


class ReserveUse(NamedTuple):
    """The names of the machines to which this node sends mail over reserves, and why, in words for operators."""

    peers: tuple[str, ...]
    causes: tuple[str, ...]


class ReserveWatch:
    """Keeps the use of reserves from their first message until no class needs one, however rare the mail is.

    `would_take_reserve` says whether a new message of a class would take one at some time.
    """

    def __init__(self, views: ClassViews, would_take_reserve: Callable[[str, float], bool]) -> None:
        self._views = views
        self._would_take_reserve = would_take_reserve
        self._use: ReserveUse | None = None

    def review(self, now: float) -> ReserveUse | None:
        """Return the present use of reserves, or None. It keeps its causes for a moment after their repair."""
        network = self._views.get_network(now)
        used = [link for link in network.links.values() if link.is_reserve and now < link.accepted_at + USED_S]
        if not used and not self._is_still_needed(now):
            self._use = None
            return None
        before = self._use or ReserveUse((), ())
        peers = {_name(network, link.hop.name) for link in used}
        causes = sorted(set(_list_causes(network.regular)))[:CAUSES_MAX]
        self._use = ReserveUse(tuple(sorted(peers)) or before.peers, tuple(causes) or before.causes)
        return self._use

    def _is_still_needed(self, now: float) -> bool:
        class_ids = list(islice(self._views.classes, CLASSES_MAX))
        return self._use is not None and any(self._would_take_reserve(class_id, now) for class_id in class_ids)


def _list_causes(regular: PeerNetwork) -> Iterator[str]:
    """Yield the links and nodes that keep mail from the nodes with exits, unless it takes a reserve."""
    own_name = _name(regular, regular.node_id)
    for link in regular.links.values():
        if link.usable and link.hangs.is_ejected:
            yield f"mail hangs on the link from {own_name} to {_name(regular, link.hop.name)}"
    for node in regular.topology.snapshot.nodes:
        if node.info.direct_mx or any(link.hop.startswith(HOST_PREFIX) for link in node.links):
            barriers = find_barriers(regular, node.node_id)
            yield from (_describe(regular, barrier) for barrier in barriers if _has_link(regular, barrier))


def _has_link(regular: PeerNetwork, barrier: Barrier) -> bool:
    """Return False if a barrier only blames a direct link that is itself a reserve, or does not exist."""
    return barrier.sender_id != regular.node_id or barrier.node_id in regular.links


def _describe(network: PeerNetwork, barrier: Barrier) -> str:
    link = f"the link from {_name(network, barrier.sender_id)} to {machine_name(barrier.info)}"
    if barrier.is_away:
        return f"{link} is down, and that node is unreachable"
    return f"{machine_name(barrier.info)} takes no mail" if barrier.is_out else f"{link} is down"


def _name(network: PeerNetwork, node_id: str) -> str:
    info = network.topology.graph.nodes.get(node_id, {}).get("info")
    return machine_name(info) if info is not None else node_id
