"""The surroundings of a node that runs as a real process."""

from __future__ import annotations

import time

from smtp_edge.admin.server.server import AdminServer
from smtp_edge.core.queue.entry import utc_now
from smtp_edge.node.running import Node


class RealWorld:
    """The clock, disk and network of this machine. `smtp_edge.node.world.World` describes the members."""

    now = staticmethod(time.monotonic)
    clock = staticmethod(utc_now)

    def open_admin(self, node: Node) -> AdminServer:
        return AdminServer(node)
