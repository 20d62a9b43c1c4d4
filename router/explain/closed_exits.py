"""Finds the exits of a class that take no mail, although the router may still choose one as a test or a last resort.

Tiers, shares, paths and forecasts leave them out, so that these agree with the states that are shown beside them.
"""

from collections.abc import Mapping
from typing import NamedTuple

from gossip.linkstate import Snapshot
from router.choice.views.tier import Tier
from router.decision import Hop, HopState
from router.explain.advertised import merge_conditions
from router.explain.conditions import Condition
from router.health.faults import FaultKind
from router.health.live_peers import is_live_peer
from router.links.fault_list import OTHER_CLASS
from router.planning.topology import Arc
from router.reading import About

STILL_TRIED = (FaultKind.SUSPENDED, FaultKind.HANGS, FaultKind.UNANSWERED, FaultKind.DEFERS_ALL)
"""The faults that only mail can test. With any other, the router itself counts a link as unusable."""


class ClosedExits(NamedTuple):
    """The exits that take no mail of a class from the node `node_id`, and those of them that take it from no node."""

    node_id: str
    here: frozenset[Hop]
    everywhere: frozenset[Hop]
    remote: frozenset[Hop] = frozenset()
    """The hosts that only other nodes use, and that take no mail there."""

    def closes(self, tier: Tier) -> bool:
        """Return True if that leaves no way out by a tier."""
        if self.here.isdisjoint(tier.hops) and self.remote.isdisjoint(tier.hops):
            return False
        own = (link for link in tier.exits if link.usable and not link.is_quota_spent)
        is_open_here = any(link.hop not in self.here for link in own)
        closed = self.everywhere | self.remote
        return not is_open_here and all(path.exits <= closed for path in tier.list_paths(()))

    def allows(self, arc: Arc) -> bool:
        return arc.hop not in (self.here if arc.origin == self.node_id else self.everywhere)


def find_closed(
    node_id: str, conditions: Mapping[Hop, Condition], hanging: Mapping[Hop, str], snapshot: Snapshot
) -> ClosedExits:
    """Sort the exits of a class by their conditions. Those in `hanging` hang at all nodes."""
    closed = {hop: item for hop, item in conditions.items() if item.fault and item.fault.kind in STILL_TRIED}
    everywhere = (hop for hop, condition in closed.items() if hop in hanging or _is_of_all_nodes(condition))
    hung = (hop for hop, condition in closed.items() if condition.state is HopState.HANGING and not condition.is_own)
    confirmed = (hop for hop in hung if _fails_at_all_others(hop, node_id, snapshot))
    return ClosedExits(node_id, frozenset(closed), frozenset((*everywhere, *confirmed)))


def _fails_at_all_others(hop: Hop, node_id: str, snapshot: Snapshot) -> bool:
    """Return True if other nodes use a host, and each reports that it takes no mail."""
    others = (node for node in snapshot.nodes if node.node_id != node_id and is_live_peer(node, snapshot))
    links = [link for node in others for link in node.links if link.hop == hop.id]
    return bool(links) and not merge_conditions(links, OTHER_CLASS).takes_mail


def _is_of_all_nodes(condition: Condition) -> bool:
    """Return True if a host defers all mail or refuses the account, and no other node has shown otherwise."""
    fault = condition.fault
    if fault is None or condition.is_own:
        return False
    if fault.streak is not None and fault.streak.cause is not None:
        return fault.streak.cause.reading.about is About.ACCOUNT
    return fault.kind is FaultKind.DEFERS_ALL
