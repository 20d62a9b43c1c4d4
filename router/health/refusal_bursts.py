"""Keeps one `RefusalBurst` for each smart host, and shares its counts with the other nodes.

Bulk mail from one node can use up an account's quota. Another node may then see just one refusal, which looks like a
bad message. So each node advertises its `RefusalCounts`. When a peer's counts increase, this node records the increase
as if those refusals had just happened here.
"""

from collections.abc import Callable, Collection, Iterable
from dataclasses import replace

from gossip.linkstate import LinkState, RefusalCounts
from router.decision import Hop
from router.health.live_peers import LivePeer
from router.health.refusal_burst import RefusalBurst

NO_COUNTS = RefusalCounts()


class RefusalBursts:
    """The refusal bursts of the smart hosts that have refused mail at this node or at another."""

    def __init__(self) -> None:
        self._by_hop: dict[Hop, RefusalBurst] = {}
        self._advertised: dict[str, RefusalCounts] = {}
        """This node's counts, by hop id."""
        self._reported: dict[tuple[str, str], RefusalCounts] = {}
        """The other nodes' counts, by node id and hop id."""

    def get(self, hop: Hop) -> RefusalBurst | None:
        return self._by_hop.get(hop)

    def get_or_create(self, hop: Hop) -> RefusalBurst:
        """Return the record of an exit, and create it if necessary."""
        if hop not in self._by_hop:
            self._by_hop[hop] = RefusalBurst()
        return self._by_hop[hop]

    def keep_only(self, hops: Collection[Hop]) -> None:
        """Forget all exits except `hops` after a reload, and give each refused message another retry."""
        self._by_hop = {hop: burst for hop, burst in self._by_hop.items() if hop in hops}
        for burst in self._by_hop.values():
            burst.end_pauses()

    def on_timer(self, now: float) -> bool:
        """Return True if the links must be advertised again, because their counts have changed."""
        counts = {hop.id: burst.read_counts(now) for hop, burst in self._by_hop.items()}
        counts = {hop_id: own for hop_id, own in counts.items() if own != NO_COUNTS}
        if counts == self._advertised:
            return False
        self._advertised = counts
        return True

    def advertise(self, links: tuple[LinkState, ...]) -> tuple[LinkState, ...]:
        """Return the links for gossip with their counts."""
        if not self._advertised:
            return links
        counts = self._advertised
        return tuple(replace(link, refusal_counts=counts[link.hop]) if link.hop in counts else link for link in links)

    def merge_reports(self, live_peers: Iterable[LivePeer], find_link: Callable[[Hop], object], now: float) -> None:
        """Add what other nodes have seen since the last call. `find_link` returns this node's link to a hop, or None.

        A node's first report counts whole, so a node that has just started learns what has lately happened.
        """
        before = self._reported
        self._reported = {
            (node.node_id, link.hop): link.refusal_counts
            for node, _ in live_peers
            for link in node.links
            if link.refusal_counts is not None
        }
        for (node_id, hop_id), counts in self._reported.items():
            increase = _compute_increase(before.get((node_id, hop_id), NO_COUNTS), counts)
            if increase != NO_COUNTS and find_link(hop := Hop.parse(hop_id)) is not None:
                self.get_or_create(hop).note_reported(increase, now)


def _compute_increase(before: RefusalCounts, after: RefusalCounts) -> RefusalCounts:
    """Return what has been added to some counts. If one has fallen, they have begun anew."""
    if after.refused < before.refused or after.refuted < before.refuted:
        return after
    return RefusalCounts(after.refused - before.refused, after.refuted - before.refuted)
