"""Refuses admin calls from other machines unless the caller has a valid, unrevoked certificate of this cluster.

The TLS handshake alone is not enough, because gRPC does not know which certificates the cluster has revoked.
"""

import inspect
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

import grpc
import structlog

from smtp_edge.admin.server.roles import NotAllowedError, demand_member
from smtp_edge.node.node import Node

log = structlog.get_logger()

if TYPE_CHECKING:  # these gRPC classes are generic only in the type stubs
    Handler = grpc.RpcMethodHandler[Any, Any]
    ServerInterceptor = grpc.aio.ServerInterceptor[Any, Any]
else:
    ServerInterceptor = grpc.aio.ServerInterceptor

MAKERS = {
    (False, False): (grpc.unary_unary_rpc_method_handler, "unary_unary"),
    (False, True): (grpc.unary_stream_rpc_method_handler, "unary_stream"),
    (True, False): (grpc.stream_unary_rpc_method_handler, "stream_unary"),
    (True, True): (grpc.stream_stream_rpc_method_handler, "stream_stream"),
}
"""The function that builds a gRPC handler, and the handler's method, by whether request and response are streams."""


class MembersOnly(ServerInterceptor):
    """A gRPC interceptor that refuses callers whose certificate is not valid in this cluster, or was revoked."""

    def __init__(self, node: Node) -> None:
        self._node = node

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Handler]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Handler:
        """Return a handler for the call that checks the caller's certificate before the admin service answers."""
        handler = await continuation(handler_call_details)
        if handler is None:
            return handler
        make, name = MAKERS[bool(handler.request_streaming), bool(handler.response_streaming)]
        method = getattr(handler, name)

        async def checked(request: Any, context: grpc.aio.ServicerContext[Any, Any]) -> Any:
            await self._check(context)
            answer = method(request, context)
            if inspect.isawaitable(answer):
                return await answer
            async for message in answer:
                await self._check(context)  # a stream must not outlast a revocation
                await context.write(message)
            return None

        return make(checked, handler.request_deserializer, handler.response_serializer)

    async def _check(self, context: grpc.aio.ServicerContext[Any, Any]) -> None:
        try:
            demand_member(self._node, context)
        except NotAllowedError as error:
            # Event admin.caller_refused: A caller of the admin service has a certificate that is not allowed.
            log.warning("admin.caller_refused", client=context.peer(), reason=str(error))
            await context.abort(grpc.StatusCode.PERMISSION_DENIED, str(error))
