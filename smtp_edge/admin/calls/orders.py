"""The admin calls with which an operator drains nodes and smart hosts, pins routes and reloads the configuration.

A change that has begun is completed even if the caller disconnects. Otherwise the change could be saved on disk without
being in effect.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar

import grpc
import structlog

from gossip.protocol.member_view import ForgetError
from router.decision import Hop, HopKind
from smtp_edge.admin.node_view import NodeView
from smtp_edge.admin.responses import convert
from smtp_edge.admin.responses.drain_progress import read_progress
from smtp_edge.admin.responses.what_if import HypothesisError, NameLookup
from smtp_edge.admin.roles import NotAllowedError, Roles
from smtp_edge.admin.wording import reword_routing
from smtp_edge.control.overrides import PIN_DEFAULT_S, OrderError
from smtp_edge.control.overrides_file import OrdersError
from smtpmesh.admin.v1 import admin_pb2 as pb
from smtpmesh.admin.v1 import admin_pb2_grpc as pb_grpc

if TYPE_CHECKING:
    Context = grpc.aio.ServicerContext[object, object]

log = structlog.get_logger()
T = TypeVar("T")


class OrdersService(pb_grpc.AdminServicer):
    """Implements the calls of the gRPC service smtpmesh.admin.v1.Admin that drain, pin, reload and remove nodes."""

    def __init__(self, view: NodeView, roles: Roles) -> None:
        self._view, self._roles = view, roles
        self._running: set[asyncio.Task[Any]] = set()

    async def GetOrders(self, request: pb.GetOrdersRequest, context: Context) -> pb.GetOrdersResponse:
        """Return the operator's orders that are in effect: drains, and pins of a class to one next hop."""
        view = self._view
        return pb.GetOrdersResponse(
            node_id=view.identity.node_id,
            node_name=view.settings.node.name,
            orders=convert.convert_orders(view.overrides.orders),
        )

    async def GetDrain(self, request: pb.GetDrainRequest, context: Context) -> pb.GetDrainResponse:
        """Return how much mail is left on this node while it drains, and why."""
        return await read_progress(self._view, datetime.now(UTC))

    async def DrainNode(self, request: pb.DrainNodeRequest, context: Context) -> pb.DrainNodeResponse:
        """Start draining this node: refuse new mail, and hand waiting mail to other nodes."""
        by = await self._demand_operator(context)
        changed = await self._carry_out(
            self._view.overrides.drain_node(by, until_restart=request.until_restart), context
        )
        return pb.DrainNodeResponse(node_name=self._name, changed=changed)

    async def UndrainNode(self, request: pb.UndrainNodeRequest, context: Context) -> pb.UndrainNodeResponse:
        """End the drain of this node, so that it accepts mail again."""
        by = await self._demand_operator(context)
        changed = await self._carry_out(self._view.overrides.undrain_node(by), context)
        return pb.UndrainNodeResponse(node_name=self._name, changed=changed)

    async def ForgetNode(self, request: pb.ForgetNodeRequest, context: Context) -> pb.ForgetNodeResponse:
        """Remove a node that will not come back from the lists of all nodes."""
        by = await self._demand_operator(context)
        try:
            member = self._view.forget_member(request.name)
        except ForgetError as error:
            await fail(context, grpc.StatusCode.NOT_FOUND, str(error))
        log.warning("order", order="forget", what=f"the node {member.name} is removed from the cluster's lists", by=by)
        return pb.ForgetNodeResponse(
            node_name=self._name,
            forgotten=pb.NodeName(node_id=member.node_id, name=member.name),
            waiting=convert.convert_waiting(member, datetime.now(UTC)),
        )

    async def DrainHost(self, request: pb.DrainHostRequest, context: Context) -> pb.DrainHostResponse:
        """Stop sending new mail from this node to the smart host that the request names."""
        by = await self._demand_operator(context)
        changed = await self._carry_out(self._view.overrides.drain_host(_bare(request.host), by), context)
        return pb.DrainHostResponse(node_name=self._name, changed=changed)

    async def UndrainHost(self, request: pb.UndrainHostRequest, context: Context) -> pb.UndrainHostResponse:
        """End the drain of a smart host, so that this node sends mail to it again."""
        by = await self._demand_operator(context)
        changed = await self._carry_out(self._view.overrides.undrain_host(_bare(request.host), by), context)
        return pb.UndrainHostResponse(node_name=self._name, changed=changed)

    async def Pin(self, request: pb.PinRequest, context: Context) -> pb.PinResponse:
        """Send all mail of a class through one next hop."""
        by = await self._demand_operator(context)
        hop = await self._find_hop(request.hop, context)
        order = self._view.overrides.pin(request.class_id, hop, request.for_s or PIN_DEFAULT_S, by)
        pin = await self._carry_out(order, context)
        return pb.PinResponse(node_name=self._name, pin=convert.convert_pin(request.class_id, pin))

    async def Unpin(self, request: pb.UnpinRequest, context: Context) -> pb.UnpinResponse:
        """Cancel the order to send a class through one next hop, so that the router chooses again."""
        by = await self._demand_operator(context)
        changed = await self._carry_out(self._view.overrides.unpin(request.class_id, by), context)
        return pb.UnpinResponse(node_name=self._name, changed=changed)

    async def Reload(self, request: pb.ReloadRequest, context: Context) -> pb.ReloadResponse:
        """Read the configuration again."""
        by = await self._demand_operator(context)
        report = await self._carry_out(self._view.reload(by, dry_run=request.dry_run), context)
        return pb.ReloadResponse(
            node_name=self._name,
            applied=report.applied,
            needs_restart=report.restart,
            warnings=report.warnings,
            mistakes=report.mistakes,
            sessions_before=report.sessions,
            dry_run=request.dry_run,
        )

    # -- private -------------------------------------------------------------------------------------------------------

    @property
    def _name(self) -> str:
        return self._view.settings.node.name

    async def _demand_operator(self, context: Context) -> str:
        try:
            return self._roles.demand_operator(context)
        except NotAllowedError as error:
            log.warning("order.refused", client=context.peer(), reason=str(error))
            await fail(context, grpc.StatusCode.PERMISSION_DENIED, str(error))

    async def _carry_out(self, order: Coroutine[Any, Any, T], context: Context) -> T:
        task = asyncio.ensure_future(order)
        self._running.add(task)
        task.add_done_callback(self._running.discard)
        try:
            return await asyncio.shield(task)
        except OrderError as error:
            await fail(context, grpc.StatusCode.NOT_FOUND, reword_routing(str(error), node_names(self._view)))
        except OrdersError as error:
            log.error("order.failed", reason=str(error))
            await fail(context, grpc.StatusCode.FAILED_PRECONDITION, str(error))

    async def _find_hop(self, name: str, context: Context) -> Hop:
        """Find a hop by the name of a smart host or node, or by an id such as `peer:NAME`."""
        view = self._view
        names = NameLookup(node_names(view), {host.name for host in view.settings.smart_host})
        kind, _, rest = name.partition(":")
        try:
            if kind == HopKind.MX.value and rest:
                return Hop(HopKind.MX, rest.lower())
            if kind == HopKind.PEER.value and rest:
                return Hop(HopKind.PEER, names.node(rest))
            found = names.either(name)
        except HypothesisError as error:
            await fail(context, grpc.StatusCode.NOT_FOUND, str(error))
        return found if isinstance(found, Hop) else Hop(HopKind.PEER, found)


def node_names(view: NodeView) -> dict[str, str]:
    """Return the names of all known nodes by their ids."""
    nodes = {str(node.node_id): node.info.name for node in view.snapshot().nodes}
    nodes[view.identity.node_id] = view.settings.node.name
    return nodes


async def fail(context: Context, code: grpc.StatusCode, text: str) -> NoReturn:
    """Abort the current gRPC call with the status `code` and the message `text`."""
    await context.abort(code, text)
    raise AssertionError("abort never returns")


def _bare(host: str) -> str:
    return host.removeprefix(f"{HopKind.SMART_HOST.value}:")
