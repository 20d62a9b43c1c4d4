"""Defines `World`: everything that a node takes from its surroundings, so that it can also run in a simulation."""

from __future__ import annotations

from datetime import datetime
from typing import Any, Protocol

import grpc


class AdminFront(Protocol):
    """The servers through which operators, Prometheus and load balancers watch and control a node."""

    def add_calls(self, server: grpc.aio.Server) -> None:
        """Offer the admin calls to other members on the server of gossip."""

    async def start_probes(self) -> None:
        """Answer health probes while the node cannot start yet, if their address exists."""

    async def start(self) -> None:
        """Start all servers, and note their addresses in the node. Raises NodeError."""

    def note_change(self) -> None:
        """Update the health checks, because a drain or an overload has begun or ended."""

    async def stop(self) -> None:
        """Stop the servers that have been started."""


class World(Protocol):
    """The surroundings of a node."""

    def now(self) -> float:
        """Return the monotonic time in seconds."""

    def clock(self) -> datetime:
        """Return the time on the wall clock, in UTC."""

    def open_admin(self, node: Any) -> AdminFront:
        """Build the admin servers of a `Node`, without starting them."""
