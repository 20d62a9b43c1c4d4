"""Arranges the nodes of the console's graph in columns, by the number of transfers between them and the providers.

The columns follow the links that have ever worked, and not those that work now. So nodes keep their places while links
fail and return. This module does no I/O.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from statistics import fmean

from router.hop_ids import PEER_PREFIX
from smtp_edge.tools.web.nodes import Json
from smtpmesh.admin.v1 import admin_pb2 as pb

type Ends = tuple[str, str]
"""The name of a node, and the id of one of its next hops."""


class LinkMemory:
    """Remembers the links that have worked, because a node forgets that when it restarts, or withdraws its links."""

    def __init__(self) -> None:
        self.worked: dict[Ends, pb.Link] = {}
        """Each such link, as it was last seen working."""

    def record(self, links: Sequence[pb.Link], relays: Sequence[Json]) -> None:
        """Take in the advertised links. Forget those of former members, and those removed between running nodes."""
        advertised = {(link.origin_name, link.hop): link for link in links}
        absent = {relay["name"] for relay in relays if relay["listed"] and not relay["present"]}
        to_absent = {PEER_PREFIX + relay["node_id"] for relay in relays if relay["name"] in absent}
        kept = {
            (origin, hop): link
            for (origin, hop), link in self.worked.items()
            if (origin, hop) in advertised or origin in absent or hop in to_absent
        }
        self.worked = kept | {ends: link for ends, link in advertised.items() if link.state == "up"}


def list_closed(links: Iterable[pb.Link], worked: Collection[Ends]) -> set[Ends]:
    """Return the links that have never been seen to work although they were tried, as behind a firewall."""
    return {(link.origin_name, link.hop) for link in links if link.has_never_answered}.difference(worked)


def arrange(names: Sequence[str], with_exit: Collection[str], joined: Iterable[tuple[str, str]]) -> list[list[str]]:
    """Return the nodes in columns, of which the last has those `with_exit`. `joined` are pairs with a link.

    Each column is in the order of its neighbours in the next, so that few lines cross, and otherwise in that of
    `names`. Nodes without any way to an exit stand in the first column.
    """
    neighbours = defaultdict(set)
    for one, other in joined:
        neighbours[one].add(other)
        neighbours[other].add(one)
    columns: list[list[str]] = []
    left = list(names)
    column = [name for name in names if name in with_exit]
    while column:
        columns.insert(0, column)
        left = [name for name in left if name not in column]
        column = _list_previous(column, left, neighbours)
    if len(columns) < 2:
        return [list(names)]
    columns[0] += left
    return columns


def _list_previous(column: Sequence[str], left: Sequence[str], neighbours: Mapping[str, set[str]]) -> list[str]:
    """Return those of the nodes `left` that have a link to a column, by the mean place of these links' ends."""
    places = {name: [place for place, other in enumerate(column) if other in neighbours[name]] for name in left}
    return sorted((name for name in left if places[name]), key=lambda name: fmean(places[name]))
