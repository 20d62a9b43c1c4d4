"""Reports how much mail a draining node still has, and why that mail has not been handed to other nodes yet."""

from collections.abc import Sequence
from dataclasses import replace

from router.decision import RouteQuery
from smtp_edge.admin.responses import convert
from smtp_edge.config.own_classes import EXPANSION, REFUSED
from smtp_edge.core.queue.entry import Claim, ClassBacklog, DeliveryState
from smtp_edge.node.node import Node
from smtp_edge.sinks.engine.mesh_router import build_query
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
        in_flight=sum(link.open_count for link in node.engine.measured_links()),
        in_doubt=sum(bool(claim.delivery.in_doubt_hop) for claim in oldest),
        sessions=sessions,
        classes=[
            pb.LeftClass(
                class_id=item.class_id,
                waiting=item.count,
                deferred=item.deferred,
                reason=_explain_class(node, item, oldest, names),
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
                reason=explain_left(node, claim, names),
            )
            for claim in oldest[:SHOWN_MAX]
        ],
    )


def build_present_query(node: Node, claim: Claim) -> RouteQuery:
    """Return what the router would be asked if a delivery were due, with the hops to which it is bound."""
    dispatcher = node.dispatcher
    query = build_query(dispatcher.request_of(claim), named=dispatcher.list_named_hops(claim.delivery))
    return replace(query, peers_only=False, binding=dispatcher.find_binding(claim.delivery))


def _explain_class(node: Node, item: ClassBacklog, oldest: Sequence[Claim], names: dict[str, str]) -> str:
    """Say where the oldest delivery of a class goes. If all its mail is deferred, only a peer can take it now."""
    own = (claim for claim in oldest if claim.delivery.class_id == item.class_id)
    first = next((claim for claim in own if claim.delivery.state is not DeliveryState.HELD), None)
    peers_only = item.deferred == item.count
    if first is None:
        return _explain(node, RouteQuery(item.class_id, peers_only=peers_only), names)
    return _explain_claim(node, first, names, peers_only=peers_only)


def explain_left(node: Node, claim: Claim, names: dict[str, str]) -> str:
    """Return a phrase that names a delivery's next hop, or says why the delivery cannot leave a draining node."""
    delivery = claim.delivery
    if delivery.state is DeliveryState.HELD:
        return HELD
    is_early = delivery.next_attempt_at is not None and delivery.next_attempt_at > node.context.clock()
    return _explain_claim(node, claim, names, peers_only=is_early)


def _explain_claim(node: Node, claim: Claim, names: dict[str, str], *, peers_only: bool) -> str:
    if claim.delivery.class_id in (EXPANSION, REFUSED):
        return "it is finished at this node"
    return _explain(node, replace(build_present_query(node, claim), peers_only=peers_only), names)


def _explain(node: Node, query: RouteQuery, names: dict[str, str]) -> str:
    """Return a phrase that names the hop which the router would pick for `query`, or its reason for picking none."""
    decision = node.engine.dry_runs.decide(query, node.context.now())
    if decision.chosen is not None:
        return f"goes to {names.get(decision.chosen.id, decision.chosen.id)}"
    reason = f"it may go only to {' or '.join(hop.id for hop in query.named)}" if query.named else decision.rule
    return reason + (", and its next attempt is not due" if query.peers_only else "")
