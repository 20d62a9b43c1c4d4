"""The admin calls that list queued mail, show and explain single messages, and retry, hold, move or remove mail."""

from __future__ import annotations

import contextlib
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING

import grpc

from router.decision import CandidateVerdict, Hop, HopKind, RouteQuery
from smtp_edge.admin.calls.orders import fail, node_names
from smtp_edge.admin.calls.selection import SelectionError, read_selection, read_words
from smtp_edge.admin.calls.senders import SendersService
from smtp_edge.admin.responses import convert
from smtp_edge.admin.responses.explain_delivery import DeliveryContext, explain_damage, explain_delivery
from smtp_edge.admin.responses.what_if import HypothesisError, NameLookup
from smtp_edge.admin.wording import reword_hold
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.config.own_classes import EXPANSION, REFUSED
from smtp_edge.control.moves import keeps_route
from smtp_edge.control.queue_commands import QueueOrder, QueueOrderError
from smtp_edge.control.queue_transitions import OrderAction
from smtp_edge.core.dispatch.refusal_note import describe_reply
from smtp_edge.core.queue.age_histogram import BOUNDS_S, AgeHistogramRow, ShapeBy
from smtp_edge.core.queue.classify import Classifier
from smtp_edge.core.queue.entry import Claim, DeliveryState, MessageHistory, QueuedDelivery
from smtp_edge.core.queue.query import build_rough_query
from smtp_edge.core.queue.selection import FIRST, SearchPosition, Selection
from smtp_edge.sinks.engine.mesh_router import build_query
from smtp_edge.sinks.engine.rules import MessageFacts
from smtp_edge.sinks.message.message import read
from smtpmesh.admin.v1 import admin_pb2 as pb

if TYPE_CHECKING:
    Context = grpc.aio.ServicerContext[object, object]

LISTED_DEFAULT, LISTED_MAX = 100, 10_000
DAMAGED_MAX = 20
PAGE_BYTES = 2 * 1024 * 1024
"""The size after which no more deliveries are added to a response, because gRPC clients refuse responses above 4 MiB.
"""
PAGE_ROWS = 200
SHAPE_DEFAULT, SHAPE_MAX = 50, 10_000
OPEN_TO_MOVES = frozenset(
    {
        CandidateVerdict.CHOSEN,
        CandidateVerdict.OUTRANKED,
        CandidateVerdict.NO_SLOT,
        CandidateVerdict.NO_GAIN,
        CandidateVerdict.NOT_DUE,
    }
)
"""An operator may move mail to a peer only if the router's verdict on that peer is one of these."""


class QueueService(SendersService):
    """Implements the calls of the gRPC service smtpmesh.admin.v1.Admin that read or change the mail queue."""

    async def GetQueue(self, request: pb.GetQueueRequest, context: Context) -> pb.GetQueueResponse:
        """Return the totals of the queue, and the oldest deliveries that match the request's filters."""
        at, store = datetime.now(UTC), self._view.store
        asked = pb.Selection()
        asked.CopyFrom(request.selection)
        asked.states.extend(request.states)
        asked.class_ids.extend([request.class_id] if request.class_id else [])
        selection = await self._select(asked, at, context)
        response = convert.convert_summary(await store.summary(), at)
        restored = await store.find_restored()
        if restored is not None:
            response.restored.CopyFrom(
                pb.RestoredMail(ended=restored.ended, waiting=restored.waiting, held=restored.held)
            )
        response.taken_over.extend(convert.convert_taken_over(self._name, store.heirs()))
        try:
            await self._list(response, selection, request)
            if response.corrupt:
                response.damaged.extend(convert.convert_damaged(item) for item in await store.damaged(DAMAGED_MAX))
        except StoreError as error:
            await fail(context, grpc.StatusCode.ABORTED, str(error))
        return response

    async def GetMessage(self, request: pb.GetMessageRequest, context: Context) -> pb.GetMessageResponse:
        """Return the history of one message."""
        return convert.convert_history(await self._find_history(request.queue_id, context))

    async def Why(self, request: pb.WhyRequest, context: Context) -> pb.WhyResponse:
        """Explain why a message is still in this node's queue."""
        at = datetime.now(UTC)
        history = await self._find_history(request.queue_id, context)
        entry, store = history.entry, self._view.store
        damaged = [item for item in await store.damaged(LISTED_MAX) if item.queue_id == entry.queue_id]
        return pb.WhyResponse(
            queue_id=entry.queue_id,
            node_name=self._name,
            sender=entry.envelope.sender,
            received_at=convert.convert_time(entry.received_at),
            expires_at=convert.convert_time(entry.expires_at),
            deliveries=[
                explain_delivery(history, delivery, self._read_context(history, delivery, at))
                for delivery in history.deliveries
            ]
            + [explain_damage(item) for item in damaged],
            taken_over=next((note.detail for note in reversed(history.notes) if note.event == "adopted"), ""),
        )

    async def GetShape(self, request: pb.GetShapeRequest, context: Context) -> pb.GetShapeResponse:
        """Count the queued deliveries by age, in one row for each recipient domain or other value of `request.by`."""
        try:
            (by,) = read_words([request.by or ShapeBy.RECIPIENT.value], ShapeBy, "grouping")
            states = read_words(request.states, DeliveryState, "state")
        except SelectionError as error:
            await fail(context, grpc.StatusCode.INVALID_ARGUMENT, str(error))
        try:
            shape = await self._view.store.shape(by, states, datetime.now(UTC))
        except StoreError as error:
            await fail(context, grpc.StatusCode.ABORTED, str(error))
        return pb.GetShapeResponse(
            bounds_s=BOUNDS_S,
            rows=[_convert_row(row) for row in shape.rows(min(SHAPE_MAX, request.limit or SHAPE_DEFAULT))],
            all=_convert_row(shape.all),
            names=shape.name_count,
        )

    async def ChangeQueue(self, request: pb.ChangeQueueRequest, context: Context) -> pb.ChangeQueueResponse:
        """Apply an operator's action, such as a move, to the next batch of the deliveries that the request selects."""
        by = await self._demand_operator(context)
        try:
            (action,) = read_words([request.action], OrderAction, "order")
        except SelectionError as error:
            await fail(context, grpc.StatusCode.INVALID_ARGUMENT, str(error))
        selection = await self._select(request.selection, datetime.now(UTC), context)
        order = QueueOrder(
            action,
            selection,
            by,
            request.reason,
            all=request.all,
            dry_run=request.dry_run,
            count_only=request.count_only,
        )
        if action is OrderAction.MOVE:
            order = await self._find_target(order, request, context)
        after = SearchPosition(request.after_id, request.after_copy) if request.after_id else FIRST
        try:
            done = await self._carry_out(self._view.queue_commands.carry_out(order, after), context)
        except QueueOrderError as error:
            await fail(context, grpc.StatusCode.INVALID_ARGUMENT, str(error))
        except StoreError as error:
            await fail(context, grpc.StatusCode.ABORTED, f"{error}; nothing was changed, try again")
        if (
            after == FIRST
            and selection.queue_ids
            and not (done.changed or done.under_way or done.unfit or done.other_route or done.damaged)
        ):
            await fail(
                context, grpc.StatusCode.NOT_FOUND, f"there is no undelivered message {selection.queue_ids[0]!r}"
            )
        return pb.ChangeQueueResponse(
            node_name=self._name,
            changed=len(done.changed) + done.unlisted,
            under_way=done.under_way,
            unfit=done.unfit,
            other_route=done.other_route,
            other_recipients=done.other_recipients,
            damaged=done.damaged,
            queue_ids=[queue_id for queue_id, _ in done.changed],
            after_id=done.after.queue_id if done.after is not None else "",
            after_copy=done.after.copy if done.after is not None else 0,
        )

    # -- reading -------------------------------------------------------------------------------------------------------

    async def _select(self, asked: pb.Selection, at: datetime, context: Context) -> Selection:
        try:
            return read_selection(asked, at)
        except SelectionError as error:
            await fail(context, grpc.StatusCode.INVALID_ARGUMENT, str(error))

    async def _list(self, response: pb.GetQueueResponse, selection: Selection, request: pb.GetQueueRequest) -> None:
        """Add one page of deliveries to the response, with the position of the next page."""
        limit = min(LISTED_MAX, request.limit or LISTED_DEFAULT)
        first = SearchPosition(request.after_id, request.after_copy) if request.after_id else FIRST
        size_bytes = 0
        # The search index rules out most of a large queue. Commands that change mail do not rely on it.
        async for span in self._view.finder.list_spans(build_rough_query(selection), first.queue_id):
            part = replace(selection, end_id=span.end_id)
            after: SearchPosition | None = max(first, SearchPosition(span.first_id))
            while after is not None:
                page = await self._view.store.find(part, min(PAGE_ROWS, limit), after=after)
                for claim in page.found:
                    shown = self._show(claim, request.recipients_max)
                    response.deliveries.append(shown)
                    size_bytes += shown.ByteSize()
                    if len(response.deliveries) >= limit or size_bytes >= PAGE_BYTES:
                        response.after_id, response.after_copy = shown.queue_id, shown.copy
                        return
                after = page.after

    def _show(self, claim: Claim, recipients_max: int) -> pb.QueuedDelivery:
        shown = convert.convert_delivery(claim, recipients_max)
        position = self._view.find_position(claim.delivery.queue_id, claim.delivery.copy)
        if position is not None:
            shown.stage, shown.reason = position.stage, position.reason
        else:
            shown.reason = reword_hold(describe_reply(claim.delivery.last_reply))
        return shown

    async def _find_history(self, name: str, context: Context) -> MessageHistory:
        try:
            history = await self._view.store.history(name)
        except StoreError as error:
            way_out = (
                f"restore what is missing and run `smtpmesh queue retry {name}`, or `smtpmesh queue remove {name}`"
            )
            await fail(context, grpc.StatusCode.DATA_LOSS, f"{error}; {way_out}")
        if history is None:
            text = f"there is no message {name!r}: it is unknown, or was finished longer than queue.history_s ago"
            with contextlib.suppress(StoreError):
                if owner := await self._view.store.find_elsewhere(name):
                    text = f"there is no message {name!r} here: {owner} has it"
            await fail(context, grpc.StatusCode.NOT_FOUND, text)
        return replace(history, entry=history.entry.with_lifetime(self._view.settings.queue.lifetime_s))

    def _read_context(self, history: MessageHistory, delivery: QueuedDelivery, at: datetime) -> DeliveryContext:
        view, decision = self._view, None
        waits = delivery.state is not DeliveryState.HELD and not delivery.state.final
        if waits and delivery.class_id not in (EXPANSION, REFUSED):  # these go to no hop
            query = build_query(view.request_of(Claim(history.entry, delivery, 0)))
            decision = view.engine.decide(replace(query, peers_only=False), view.now())
        position = view.find_position(delivery.queue_id, delivery.copy)
        expanders = self._find_expanders(history, delivery) if delivery.class_id == EXPANSION else ()
        return DeliveryContext(at, position, decision, view.count_in_memory(delivery.class_id), expanders)

    def _find_expanders(self, history: MessageHistory, delivery: QueuedDelivery) -> tuple[str, ...]:
        entry = history.entry
        headers = partial(read, entry.data)
        facts = MessageFacts(None, entry.envelope.sender, delivery.recipients, entry.data.size_bytes, headers)
        return self._view.expanders_of(facts)

    # -- moves ---------------------------------------------------------------------------------------------------------

    async def _find_target(self, order: QueueOrder, request: pb.ChangeQueueRequest, context: Context) -> QueueOrder:
        """Return a copy of a move order with the request's target, which is either another class or a peer.

        Ends the call with an error if the target is unknown, or is a peer that accepts no mail from this node.
        """
        if bool(request.to_class) == bool(request.to_node):
            await fail(context, grpc.StatusCode.INVALID_ARGUMENT, "name either another class or a node as the target")
        if request.to_class:
            known = self._view.engine.class_ids
            if request.to_class not in known and not request.to_class.startswith(f"{HopKind.MX.value}:"):
                text = f"no class {request.to_class!r} here; there are: {', '.join(known)}, and mx:DOMAIN"
                await fail(context, grpc.StatusCode.NOT_FOUND, text)
            return replace(order, class_id=request.to_class)
        try:
            node_id = NameLookup(node_names(self._view), ()).node(request.to_node)
        except HypothesisError as error:
            await fail(context, grpc.StatusCode.NOT_FOUND, str(error))
        hop = Hop(HopKind.PEER, node_id)
        await self._demand_open(hop, request.to_node, context)
        view = self._view
        digests = {str(node.node_id): node.info.routes_digest for node in view.snapshot().nodes}
        same_routes = digests.get(node_id) == view.table.digest()
        classifier = Classifier(view.table, view.settings.node.hostname)
        return replace(order, hop=hop.id, keeps_route=partial(keeps_route, classifier, same_routes))

    async def _demand_open(self, hop: Hop, name: str, context: Context) -> None:
        """End the call with an error if the peer `hop` currently accepts no mail of any class from this node."""
        view, reason = self._view, ""
        for class_id in view.engine.class_ids:
            decision = view.engine.decide(RouteQuery(class_id), view.now())
            found = next((candidate for candidate in decision.candidates if candidate.hop == hop), None)
            if found is not None and found.verdict in OPEN_TO_MOVES:
                return
            reason = found.reason if found is not None else "it is this node itself, or has no link with it"
        await fail(context, grpc.StatusCode.FAILED_PRECONDITION, f"{name} accepts no mail from here now: {reason}")


def _convert_row(row: AgeHistogramRow) -> pb.ShapeRow:
    return pb.ShapeRow(name=row.name, total=row.total, counts=row.counts)
