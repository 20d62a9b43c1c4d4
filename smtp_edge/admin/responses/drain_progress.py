"""Reports how much mail a draining node still has, and why that mail has not been handed to other nodes yet."""

from __future__ import annotations

from datetime import datetime

from router.decision import Pick, RouteQuery
from router.engine import RoutingEngine
from smtp_edge.admin.responses import convert
from smtp_edge.core.queue.entry import Claim, ClassBacklog, DeliveryState
from smtp_edge.node.node import Node
from smtpmesh.admin.v1 import admin_pb2 as pb

READ_MAX = 1000
"""The most deliveries that one progress report reads from the queue.

They are read to count those that are in doubt, which means that a next hop's final reply to them was lost.
"""
SHOWN_MAX = 20
"""The most deliveries that a progress report explains one by one."""
HELD = "held"


async def read_progress(node: Node) -> pb.GetDrainResponse:
    """Return the progress of a drain: the mail, copies and client sessions that are left on the node, with reasons."""
    copies = await node.copies.keeper.count_drain_blockers()  # first, because a takeover moves copies into the queue
    summary = await node.store.summary()
    oldest = await node.store.list(limit=READ_MAX)
    waiting = sum(item.count for item in summary.classes)
    has_mail = waiting or summary.held or summary.corrupt
    sessions = node.inbound.session_count
    engine = node.engine
    now = node.context.now()
    at = node.context.clock()
    names = {f"peer:{record.node_id}": record.info.name for record in node.gossip.snapshot().nodes}
    return pb.GetDrainResponse(
        node_id=node.identity.node_id,
        node_name=node.settings.node.name,
        drain=convert.convert_order(node.overrides.orders.drain),
        done=not (has_mail or sessions or copies),
        copies=copies,
        waiting=waiting,
        deferred=sum(item.deferred for item in summary.classes),
        held=summary.held,
        corrupt=summary.corrupt,
        in_flight=sum(link.open_count for link in engine.measured_links()),
        in_doubt=sum(bool(claim.delivery.in_doubt_hop) for claim in oldest),
        sessions=sessions,
        classes=[
            pb.LeftClass(
                class_id=item.class_id,
                waiting=item.count,
                deferred=item.deferred,
                reason=_explain_class(engine, item, names, now),
            )
            for item in summary.classes
        ],
        deliveries=[
            pb.LeftDelivery(
                queue_id=claim.delivery.queue_id,
                copy=claim.delivery.copy,
                class_id=claim.delivery.class_id,
                state=claim.delivery.state.value,
                next_attempt_at=convert.convert_time(claim.delivery.next_attempt_at),
                reason=explain_left(engine, claim, names, now, at),
            )
            for claim in oldest[:SHOWN_MAX]
        ],
    )


def _explain_class(engine: RoutingEngine, item: ClassBacklog, names: dict[str, str], now: float) -> str:
    """Say where the mail of a class goes. If all of it is deferred, only a peer can take it now."""
    return _explain(engine, RouteQuery(item.class_id, peers_only=item.deferred == item.count), names, now)


def explain_left(engine: RoutingEngine, claim: Claim, names: dict[str, str], now: float, at: datetime) -> str:
    """Return a phrase that names a delivery's next hop, or says why the delivery cannot leave a draining node."""
    delivery = claim.delivery
    if delivery.state is DeliveryState.HELD:
        return HELD
    early = delivery.next_attempt_at is not None and delivery.next_attempt_at > at
    return _explain(engine, RouteQuery(delivery.class_id, claim.entry.trace, peers_only=early), names, now)


def _explain(engine: RoutingEngine, query: RouteQuery, names: dict[str, str], now: float) -> str:
    """Return a phrase that names the hop which the router picks for `query`, or its reason for picking none."""
    answer = engine.pick(query, now)
    if isinstance(answer, Pick):
        return f"goes to {names.get(answer.hop.id, answer.hop.id)}"
    return str(answer) + (", and its next attempt is not due" if query.peers_only else "")
