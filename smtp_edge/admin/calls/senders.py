"""The admin calls with which an operator stops, resumes and lists senders, and deals with their held mail."""

from collections.abc import Coroutine
from dataclasses import asdict
from typing import Any

from smtp_edge.admin.calls.handler import FAILED_PRECONDITION, changes, reads
from smtp_edge.admin.client.answers import CallError
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.control.queue_transitions import OrderAction
from smtp_edge.features.senders.control import SenderResult
from smtp_edge.node.node import Node
from smtpmesh.admin.v1 import admin_pb2 as pb

USES_DEFAULT = 20
"""How many of the fullest limits are listed if the request gives no number."""
USES_MAX = 1000
"""The most limits, and the most senders above a limit, in one response."""


@reads
async def list_senders(node: Node, request: pb.ListSendersRequest) -> pb.SenderList:
    """Return the stopped senders and the fullest limits of the whole cluster."""
    senders = node.senders
    try:
        counts, missing = await senders.count()
    except StoreError as error:
        raise CallError(str(error), FAILED_PRECONDITION) from error
    stops = [
        pb.StoppedSender(
            name=stop.name, by=stop.by, reason=stop.reason, at_unix_s=stop.at_unix_s, held=counts.stopped[stop.name]
        )
        for stop in senders.stops.active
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
        stops=stops,
        uses=uses,
        missing=missing,
        above_limit=dict(counts.above_limit.most_common(USES_MAX)),
        missed={name: counts.stopped[name] for name in senders.held.list_ended(counts)},
    )


@changes
async def stop_sender(node: Node, request: pb.SenderOrder, by: str) -> pb.SenderOrderResult:
    """Hold the mail of a sender at all nodes."""
    order = node.senders.stop_sender(request.name, by, request.reason, dry_run=request.dry_run)
    return await _answer(order)


@changes
async def resume_sender(node: Node, request: pb.SenderOrder, by: str) -> pb.SenderOrderResult:
    """End the stop of a sender at all nodes."""
    order = node.senders.resume_sender(request.name, by, request.reason, dry_run=request.dry_run)
    return await _answer(order)


@changes
async def release_sender_mail(node: Node, request: pb.SenderOrder, by: str) -> pb.SenderOrderResult:
    """Release the mail that this node holds because a sender was above a limit."""
    order = node.senders.change_mail(OrderAction.RELEASE, request.name, by, request.reason, dry_run=request.dry_run)
    return await _answer(order)


@changes
async def remove_sender_mail(node: Node, request: pb.SenderOrder, by: str) -> pb.SenderOrderResult:
    """Remove the mail that this node holds because a sender is stopped or was above a limit."""
    order = node.senders.change_mail(
        OrderAction.REMOVE, request.name, by, request.reason, dry_run=request.dry_run, cluster=request.cluster
    )
    return await _answer(order)


async def _answer(order: Coroutine[Any, Any, SenderResult]) -> pb.SenderOrderResult:
    """Await an order about a sender, and convert its result. Raises CallError if the queue cannot be used."""
    try:
        done = await order
    except StoreError as error:
        raise CallError(str(error), FAILED_PRECONDITION) from error
    return pb.SenderOrderResult(**asdict(done))
