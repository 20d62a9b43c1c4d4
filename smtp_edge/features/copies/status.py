"""The status of queue replication on one node, as the admin service and the command line show it."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class CopiesStatus:
    """Which node has second copies of this node's mail, and whose copies this node has. Nodes are given by name.

    The fields have the names of those in the admin API.
    """

    wanted: bool = False
    """True if the waiting mail of this node should have a second copy."""
    keeper: str = ""
    """The node that has copies of all waiting mail. If empty, some mail may have only one copy."""
    asks: bool = False
    """True while this node sends no stored mail, because another node may have taken it over."""
    owners: tuple[str, ...] = ()
    """The names of the nodes for which this node keeps second copies."""


NO_COPIES = CopiesStatus()
