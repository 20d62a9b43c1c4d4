"""Defines the `[[link]]` sections, which state the terms of the links between nodes."""

from collections.abc import Iterator, Sequence
from typing import Annotated

from msgspec import Meta

from gossip.linkstate import RESERVES_MAX, is_named
from smtp_edge.config.values.problem import Problem
from smtp_edge.config.values.section import Section
from smtp_edge.config.values.types import NodePatterns


class LinkSettings(Section):
    """[[link]]: the terms of the links between some nodes, in both directions (docs/mesh.md)."""

    between: Annotated[NodePatterns, Meta(min_length=2, max_length=2)]
    """The names of the nodes at the two ends, in which * stands for any text.

    Example: ["branch-*", "gw1"]
    """
    backup: bool = False
    """If true, the links are reserves, as for a metered line: they carry mail only while no other path works."""


def find_link_problems(links: Sequence[LinkSettings], name: str) -> Iterator[Problem]:
    """Yield a problem if the node `name` could not advertise all its reserves."""
    if len(list_reserves(links, name)) > RESERVES_MAX:
        yield Problem("link", f"names more than {RESERVES_MAX} other ends for this node; write patterns with *")


def list_reserves(links: Sequence[LinkSettings], name: str) -> tuple[str, ...]:
    """Return the patterns of the nodes to which the links of the node `name` are reserves, sorted."""
    ends = [link.between for link in links if link.backup]
    both_ways = [*ends, *(pair[::-1] for pair in ends)]
    return tuple(sorted({far for near, far in both_ways if is_named(name, [near])}))


def list_unmatched(links: Sequence[LinkSettings], names: Sequence[str]) -> Iterator[str]:
    """Yield each pattern that matches none of the names of the nodes, once."""
    for pattern in dict.fromkeys(pattern for link in links for pattern in link.between):
        if not any(is_named(name, [pattern]) for name in names):
            yield pattern
