"""Runs the gRPC server on a node's gossip port.

A node that forwards calls needs a fixed flow-control window, which bounds the buffers of its tunnels. Any other node
lets gRPC choose, since second copies over a long link are faster that way. A server's window cannot be changed, so
a new server takes over the port when a reload sets `mesh.forward_calls`.
"""

import asyncio
import contextlib
from collections.abc import Callable

import grpc

from gossip.pki.identity import Identity
from gossip.transport.client import OPTIONS, SILENCE_OPTIONS, WINDOW_OPTIONS
from gossip.transport.server_certificates import ServerCertificates

CLOSE_S = 0.1
"""The time that a server gets to close its port, which gRPC does in the background."""
RETIRED_S = 365 * 86_400.0
"""How long the calls at a replaced server may go on. Gossip sessions and copies are thus not interrupted."""


class GossipError(Exception):
    """Gossip cannot start. The message says why."""


class Listener:
    """The gossip port. `add_services` is called with each new server."""

    def __init__(self, identity: Identity, add_services: Callable[[grpc.aio.Server], None]) -> None:
        self._identity = identity
        self._add_services = add_services
        self._servers: list[grpc.aio.Server] = []
        self._retirement: asyncio.Task[None] | None = None
        self._has_fixed_window = False
        self.address = ""
        """The bound `HOST:PORT`; empty before the start."""

    async def start(self, address: str, *, fixed_window: bool) -> None:
        """Listen at an address. Raises GossipError."""
        credentials = ServerCertificates(self._identity).credentials()
        window = WINDOW_OPTIONS if fixed_window else {}
        server = grpc.aio.server(options=[*OPTIONS, *SILENCE_OPTIONS.items(), *window.items()])
        self._add_services(server)
        host, _, port_wanted = address.rpartition(":")
        try:
            port = server.add_secure_port(address, credentials)
        except RuntimeError:
            port = 0
        if port == 0:
            raise GossipError(f"cannot listen on {address}: is the port {port_wanted} in use?")
        self._servers.append(server)
        await server.start()
        self._has_fixed_window = fixed_window
        self.address = f"{host}:{port}"

    async def fix_window(self) -> None:
        """Replace the server unless it has a fixed window. If the port is not free yet, the next call tries again."""
        if self._has_fixed_window:
            return
        if self._retirement is None:
            self._retirement = asyncio.create_task(self._servers[0].stop(RETIRED_S))
            await asyncio.sleep(CLOSE_S)
        with contextlib.suppress(GossipError):
            await self.start(self.address, fixed_window=True)

    async def stop(self) -> None:
        """Close the port, and end all calls."""
        for server in self._servers:
            await server.stop(0)
        if self._retirement is not None:
            await self._retirement
