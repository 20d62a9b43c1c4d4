"""Removes the links between nodes from the records of gossip, for the parts of the router that read only exits.

Each member advertises a link to every other one. Those parts read all records whenever any of them has changed, so
their work would otherwise grow with the square of the members.
"""

from collections.abc import Iterable
from dataclasses import replace
from typing import NamedTuple

from gossip.linkstate import PEER_PREFIX, LinkState, NodeRecord


class SortedLinks(NamedTuple):
    """The links that a member advertises, and those among them that lead to exits."""

    advertised: tuple[LinkState, ...]
    to_exits: tuple[LinkState, ...]


class ExitLinks:
    """Remembers each member's links to exits for as long as gossip returns the same tuple of links."""

    def __init__(self) -> None:
        self._links: dict[str, SortedLinks] = {}

    def select(self, nodes: Iterable[NodeRecord]) -> list[NodeRecord]:
        """Return the records with only their links to exits."""
        before = self._links
        self._links = {}
        records = []
        for node in nodes:
            links = before.get(node.node_id)
            if links is None or links.advertised is not node.links:
                to_exits = tuple(link for link in node.links if not link.hop.startswith(PEER_PREFIX))
                links = SortedLinks(node.links, to_exits)
            self._links[node.node_id] = links
            records.append(replace(node, links=links.to_exits))
        return records
