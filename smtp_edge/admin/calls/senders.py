"""The admin calls with which an operator stops, resumes and lists senders, and deals with their held mail."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any

import grpc

from smtp_edge.admin.calls.orders import OrdersService, fail
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.control.queue_transitions import OrderAction
from smtp_edge.features.senders.control import SenderResult
from smtp_edge.features.senders.stops import StopError
from smtpmesh.admin.v1 import admin_pb2 as pb

if TYPE_CHECKING:
    Context = grpc.aio.ServicerContext[object, object]

USES_DEFAULT, USES_MAX = 20, 1000


class SendersService(OrdersService):
    """Implements the calls of the gRPC service smtpmesh.admin.v1.Admin that concern senders."""

    async def ListSenders(self, request: pb.ListSendersRequest, context: Context) -> pb.SenderList:
        """Return the stopped senders and the fullest limits of the whole cluster."""
        senders = self._view.senders
        try:
            counts, missing = await senders.count()
        except StoreError as error:
            await fail(context, grpc.StatusCode.FAILED_PRECONDITION, str(error))
        stops = [
            pb.StoppedSender(
                name=it.name, by=it.by, reason=it.reason, at_unix_s=it.at_unix_s, held=counts.stopped[it.name]
            )
            for it in senders.stops.active
        ]
        uses = [
            pb.SenderUse(
                name=use.name,
                limit=str(use.rule.limit),
                used=use.used,
                count_max=use.rule.limit.count,
                action=use.rule.section.action,
                over=use.used >= use.rule.limit.count,
            )
            for use in senders.gate.list_uses(min(request.count_max or USES_DEFAULT, USES_MAX))
        ]
        return pb.SenderList(
            stops=stops, uses=uses, missing=missing, above_limit=dict(counts.above_limit.most_common(USES_MAX))
        )

    async def StopSender(self, request: pb.SenderOrder, context: Context) -> pb.SenderOrderResult:
        """Hold the mail of a sender at all nodes."""
        by = await self._demand_operator(context)
        order = self._view.senders.stop_sender(request.name, by, request.reason, dry_run=request.dry_run)
        return await self._answer(order, context)

    async def ResumeSender(self, request: pb.SenderOrder, context: Context) -> pb.SenderOrderResult:
        """End the stop of a sender at all nodes."""
        by = await self._demand_operator(context)
        order = self._view.senders.resume_sender(request.name, by, request.reason, dry_run=request.dry_run)
        return await self._answer(order, context)

    async def ReleaseSenderMail(self, request: pb.SenderOrder, context: Context) -> pb.SenderOrderResult:
        """Release the mail that this node holds because a sender was above a limit."""
        return await self._change_mail(OrderAction.RELEASE, request, context)

    async def RemoveSenderMail(self, request: pb.SenderOrder, context: Context) -> pb.SenderOrderResult:
        """Remove the mail that this node holds because a sender is stopped or was above a limit."""
        return await self._change_mail(OrderAction.REMOVE, request, context)

    async def _change_mail(
        self, action: OrderAction, request: pb.SenderOrder, context: Context
    ) -> pb.SenderOrderResult:
        by = await self._demand_operator(context)
        order = self._view.senders.change_mail(action, request.name, by, request.reason, dry_run=request.dry_run)
        return await self._answer(order, context)

    async def _answer(self, order: Coroutine[Any, Any, SenderResult], context: Context) -> pb.SenderOrderResult:
        try:
            done = await self._carry_out(order, context)
        except StopError as error:
            await fail(context, grpc.StatusCode.INVALID_ARGUMENT, str(error))
        except StoreError as error:
            await fail(context, grpc.StatusCode.FAILED_PRECONDITION, str(error))
        return pb.SenderOrderResult(
            name=done.name,
            changed=done.changed,
            deliveries=done.deliveries,
            missing=done.missing,
            still_held=done.still_held,
        )
