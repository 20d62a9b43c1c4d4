"""Holds this node's links to the other nodes, and searches the paths through them when a message needs them."""

from collections.abc import Iterable
from dataclasses import dataclass

from router.links.measured_link import MeasuredLink
from router.planning.paths import PathSearch
from router.planning.topology import Topology, list_measured_arcs

SEARCHES_MAX = 256
"""Most searches that are cached. Each trace of a message may need its own. The cache is cleared when it is full."""


@dataclass(slots=True)
class PlanningCounts:
    """Counts the work of planning, for the metrics."""

    searches: int = 0
    """How often the graph has been searched for paths."""
    links_filled: int = 0
    """How often a link of this node has become full."""


class PeerNetwork:
    """The other nodes as this node reaches them. It is valid for as long as the graph does not change."""

    def __init__(
        self,
        node_id: str,
        topology: Topology,
        links: Iterable[MeasuredLink],
        counts: PlanningCounts,
        now: float,
        *,
        with_reserves: bool = True,
    ) -> None:
        """Take the present weights of `links`, which are this node's links to other nodes."""
        self.with_reserves = with_reserves
        self.node_id = node_id
        self.topology = topology
        self.links = {link.hop.name: link for link in sorted(links, key=lambda link: link.hop.id)}
        """The links to all other nodes, sorted by node id."""
        self.arcs = list_measured_arcs(node_id, self.links.values(), now)
        """The usable links, with their weights."""
        self._counts = counts
        self._searches: dict[frozenset[str], PathSearch] = {}
        self._regular: PeerNetwork | None = None
        if with_reserves and topology.has_reserves:
            regular = [link for link in self.links.values() if not link.is_reserve]
            self._regular = PeerNetwork(node_id, topology, regular, counts, now, with_reserves=False)

    @property
    def regular(self) -> PeerNetwork:
        """The same network without any node's reserves. It is this one if there are none."""
        return self._regular or self

    def search(self, avoided: frozenset[str]) -> PathSearch:
        """Return the paths from this node to the other nodes that enter none of the `avoided` ones."""
        if avoided not in self._searches:
            if len(self._searches) >= SEARCHES_MAX:
                self._searches.clear()
            self._counts.searches += 1
            self._searches[avoided] = PathSearch(
                self.topology, self.node_id, self.arcs, avoided, with_reserves=self.with_reserves
            )
        return self._searches[avoided]
