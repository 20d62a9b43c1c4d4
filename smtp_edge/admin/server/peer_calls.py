"""Offers the admin service to the other members of the cluster, on the gRPC server of gossip.

Every unary call is offered. Streams are not, because a stream would outlast the revocation of its caller.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

import grpc

from smtp_edge.admin.calls.service import AdminService
from smtp_edge.admin.client.connection import SERVICE
from smtp_edge.admin.node_view import NodeView
from smtp_edge.admin.roles import NotAllowedError, PeerRoles
from smtpmesh.admin.v1 import admin_pb2 as pb

if TYPE_CHECKING:
    Context = grpc.aio.ServicerContext[Any, Any]


class PeerCalls:
    """Answers the admin calls of other members, as far as `admin.peers` allows."""

    def __init__(self, view: NodeView) -> None:
        self._roles = PeerRoles(view)
        self._service = AdminService(view, self._roles)
        self.ready = False
        """Calls are refused while this is False. Gossip starts before the rest of the node is ready for them."""

    def add_calls(self, server: grpc.aio.Server) -> None:
        """Register the calls with a server."""
        handlers: dict[str, grpc.RpcMethodHandler[Any, Any]] = {
            method.name: grpc.unary_unary_rpc_method_handler(
                self._guard(getattr(self._service, method.name)),
                getattr(pb, method.input_type.name).FromString,
                getattr(pb, method.output_type.name).SerializeToString,
            )
            for method in pb.DESCRIPTOR.services_by_name["Admin"].methods
            if not (method.client_streaming or method.server_streaming)
        }
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(SERVICE, handlers)])

    def _guard(self, method: Callable[[Any, Context], Awaitable[Any]]) -> Callable[[Any, Context], Awaitable[Any]]:
        async def guarded(request: Any, context: Context) -> Any:
            try:
                self._roles.demand_reader(context)
            except NotAllowedError as error:
                await context.abort(grpc.StatusCode.PERMISSION_DENIED, str(error))
            if not self.ready:
                await context.abort(grpc.StatusCode.ABORTED, "the node is still starting; try again")
            return await method(request, context)

        return guarded
