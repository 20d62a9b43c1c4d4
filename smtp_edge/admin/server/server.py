"""The gRPC servers of a node's admin service. The address at which a call arrives decides who may make it:

    unix:PATH          users who can open the socket file (mode 0600: the owner and root); a node always has a socket
    loopback:port      any local user
    other addresses    cluster members with an unrevoked certificate; the server does not start without mutual TLS
    gossip port        cluster members, if admin.peers allows it (`peer_calls.py`)

`roles.py` decides which of these callers may also make changes.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import grpc
import structlog
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_health.v1._async import HealthServicer
from grpc_reflection.v1alpha import reflection

from gossip.pki.identity import Identity
from gossip.transport.server_certificates import ServerCertificates
from smtp_edge.admin.calls.service import AdminService
from smtp_edge.admin.client.connection import SERVICE
from smtp_edge.admin.client.grpc_target import encode_socket
from smtp_edge.admin.node_view import NodeView
from smtp_edge.admin.roles import ListenerRoles
from smtp_edge.admin.server.forwarding import Forwarder, ForwardingService
from smtp_edge.admin.server.member_check import MembersOnly
from smtp_edge.admin.server.peer_calls import PeerCalls
from smtp_edge.config.values.endpoints import LOCAL_SOCKET, UNIX, Endpoint, needs_certificates
from smtpmesh.admin.v1 import admin_pb2, admin_pb2_grpc

log = structlog.get_logger()

FORWARDING = admin_pb2.DESCRIPTOR.services_by_name["Forwarding"].full_name
HEALTH = health_pb2.DESCRIPTOR.services_by_name["Health"].full_name
SMTP, QUEUE = "smtpmesh.smtp", "smtpmesh.queue"
HEALTH_NAMES = ("", SMTP, QUEUE, SERVICE)
SOCKET_PATH_MAX = 107
OPTIONS: list[tuple[str, Any]] = [
    ("grpc.so_reuseport", 0),
    ("grpc.keepalive_time_ms", 60_000),  # end the streams of callers whose machine is gone
    ("grpc.keepalive_timeout_ms", 20_000),
    ("grpc.http2.min_recv_ping_interval_without_data_ms", 10_000),  # the interval of `client.OPTIONS` is allowed
]


class AdminError(OSError):
    """The admin service cannot start. The exception's text gives the reason and says what to change."""


class AdminServer:
    """The gRPC servers for the admin service, health checks and reflection of one node."""

    def __init__(self, view: NodeView, listen: str, identity: Identity) -> None:
        self._view, self._listen, self._identity = view, listen, identity
        self._servers: list[grpc.aio.Server] = []
        self._forwarder, self._peer_calls = Forwarder(view), PeerCalls(view)
        self._health = HealthServicer()
        self._draining = self._overloaded = self._queue_fails = False

    def add_peer_calls(self, server: grpc.aio.Server) -> None:
        """Offer the admin calls to other members on the server of gossip. They are answered once `start` has run."""
        self._peer_calls.add_calls(server)

    async def start(self) -> str:
        """Start listening, and return the address to which clients can connect. Raises AdminError."""
        address = await self._serve(self._listen)
        if not self._listen.startswith(UNIX):
            try:
                await self._serve(LOCAL_SOCKET)
            except AdminError as error:  # such as a data_dir whose path is too long; admin.listen still works
                log.warning("admin.no_local_socket", reason=str(error))
        self._peer_calls.ready = True
        for name in HEALTH_NAMES:
            await self._health.set(name, health_pb2.HealthCheckResponse.SERVING)
        await self._show()
        return address

    async def _serve(self, listen: str) -> str:
        guards = [MembersOnly(self._identity)] if needs_certificates(listen) else []
        server = grpc.aio.server(options=OPTIONS, interceptors=guards)
        self._servers.append(server)
        roles = ListenerRoles(listen, self._identity, lambda: self._view.settings.admin.operators)
        admin_pb2_grpc.add_AdminServicer_to_server(AdminService(self._view, roles), server)
        admin_pb2_grpc.add_ForwardingServicer_to_server(ForwardingService(self._forwarder, roles), server)
        health_pb2_grpc.add_HealthServicer_to_server(self._health, server)
        reflection.enable_server_reflection((SERVICE, FORWARDING, HEALTH, reflection.SERVICE_NAME), server)
        address = self._bind_socket(server, listen) if listen.startswith(UNIX) else self._bind_port(server)
        await server.start()
        return address

    async def show_draining(self, draining: bool) -> None:
        """Make gRPC health checks for SMTP answer NOT_SERVING during a drain, so that load balancers avoid the node."""
        self._draining = draining
        await self._show()

    async def show_overload(self, overloaded: bool, queue_fails: bool) -> None:
        """Update the gRPC health checks.

        SMTP is NOT_SERVING while the node is overloaded, and the queue is NOT_SERVING while it cannot be written.
        """
        self._overloaded, self._queue_fails = overloaded, queue_fails
        await self._show()

    async def _show(self) -> None:
        status = health_pb2.HealthCheckResponse
        closed = self._draining or self._overloaded
        await self._health.set(SMTP, status.NOT_SERVING if closed else status.SERVING)
        await self._health.set(QUEUE, status.NOT_SERVING if self._queue_fails else status.SERVING)

    async def stop(self) -> None:
        """End all event streams, make health checks answer NOT_SERVING, and then stop the servers."""
        self._view.events.close()
        if self._servers:
            await self._health.enter_graceful_shutdown()
        for server in self._servers:
            await server.stop(0.2)
        await self._forwarder.close()

    def _bind_port(self, server: grpc.aio.Server) -> str:
        endpoint = Endpoint.parse(self._listen)
        try:
            if needs_certificates(self._listen):
                bound = server.add_secure_port(self._listen, ServerCertificates(self._identity).credentials())
            else:
                bound = server.add_insecure_port(self._listen)
        except RuntimeError:
            bound = 0
        if bound == 0:
            raise AdminError(f"cannot listen on {self._listen}: is the port {endpoint.port} in use?")
        return str(endpoint.with_port(bound))

    def _bind_socket(self, server: grpc.aio.Server, listen: str) -> str:
        path = Path(listen.removeprefix(UNIX))
        path = path if path.is_absolute() else self._view.settings.node.data_dir.absolute() / path
        if len(os.fsencode(path)) > SOCKET_PATH_MAX:
            raise AdminError(f"{path} is too long for a socket ({SOCKET_PATH_MAX} bytes at most); set admin.listen")
        if path.exists() and not path.is_socket():
            raise AdminError(f"{path} is a file, not a socket; set admin.listen to another path")
        before = os.umask(0o177)  # the socket is never open to others, not even for a moment
        try:
            path.unlink(missing_ok=True)  # the queue's lock ensures that no other node uses this socket
            bound = server.add_insecure_port(encode_socket(path))
        except OSError as error:
            raise AdminError(f"cannot listen on {path}: {error.strerror}") from error
        except RuntimeError:
            bound = 0
        finally:
            os.umask(before)
        if bound == 0:
            raise AdminError(f"cannot listen on {path}: does its folder exist, and may this user write there?")
        return f"unix:{path}"
