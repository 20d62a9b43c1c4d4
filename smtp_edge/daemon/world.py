"""The surroundings of a node that runs as a real process."""

from __future__ import annotations

from smtp_edge.admin.front import Servers
from smtp_edge.node.running import Node


class RealWorld:
    """The clock, disk and network of this machine. `smtp_edge.node.world.World` describes the members."""

    def open_admin(self, node: Node) -> Servers:
        return Servers(node)
