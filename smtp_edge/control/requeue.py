"""Builds the message that replaces a waiting delivery in `queue requeue`, rewritten and signed again.

A stored message never changes, and its other deliveries may be under way. So the delivery ends, and a new message with
only its recipients is stored in the same commit. That keeps the delivery's rules, holds, author and age.
"""

from datetime import datetime

from router.policy import ANY_WAY
from router.value import replace
from router.waiting import WaitReason
from smtp_edge.base.smtp.address import build_orcpt
from smtp_edge.config.own_classes import OWN_CLASSES
from smtp_edge.config.values.endpoints import Endpoint
from smtp_edge.core.dispatch.context import Context
from smtp_edge.core.dispatch.originator import Originator
from smtp_edge.core.queue.classify import split_token
from smtp_edge.core.queue.entry import Claim, DeliveryState, NewEntry, QueuedDelivery, QueueEntry
from smtp_edge.core.queue.wait import Hold, Holder, Wait
from smtp_edge.envelope import Client, Envelope
from smtp_edge.sinks.engine.originated import OWN_CLIENT
from smtp_edge.sinks.engine.repeated import edit_again

UNCONFIRMED = Hold(Holder.OLD_COPY, words="its requeue was interrupted, so another node may have sent the old message")
"""Holds a new message until the keeper knows that the old one has ended. An heir would send that one."""
IN_DOUBT = (Holder.RESTORE, Holder.OLD_COPY)


def may_requeue(claim: Claim) -> bool:
    """Return True for mail that has a route, and that no other host or node may have delivered."""
    delivery = claim.delivery
    is_in_doubt = bool(delivery.in_doubt_hop) or any(hold.holder in IN_DOUBT for hold in delivery.wait.holds)
    return not (is_in_doubt or claim.entry.has_events or delivery.class_id in OWN_CLASSES)


async def build_successor(context: Context, claim: Claim, at: datetime, holds: tuple[Hold, ...]) -> NewEntry:
    """Build the new message of a delivery, with further `holds`. Raises SinkFailure, StoreError or MailDataLost."""
    old = claim.entry
    before = replace(old.envelope, recipients=claim.delivery.recipients)
    client, events = _describe_author(old)
    chain = context.configuration.sinks
    chain.acquire()
    try:
        envelope, data = await edit_again(
            chain, client, before, old.data, old.written_by, context.spool.begin, events=events
        )
    finally:
        chain.release()
    original = old.as_given.follow(_match_recipients(before, envelope)).narrow(envelope.recipients)
    new = await Originator(context).follow(claim, envelope, data, at, original, old.written_by)
    entry = new.entry
    routed = new.deliveries
    token = f"{entry.global_id}/0"
    if old.trace or not old.global_id.startswith(context.node_id):  # these fields show that its rules are inherited
        entry = entry.but(global_id=old.global_id, trace=old.trace)
        token = claim.delivery.transfer_token
    if envelope.recipients == before.recipients:
        routed = (claim.delivery.but(queue_id=entry.queue_id, copy=0),)
    deliveries = (_inherit(claim.delivery, item, token, holds, is_only=len(routed) == 1) for item in routed)
    return NewEntry(entry, tuple(deliveries))


def _describe_author(entry: QueueEntry) -> tuple[Client, tuple[str, ...]]:
    """Return the client that the rules of sinks see, and the events at which the message has passed them."""
    origin = entry.written_by
    address = entry.client_address
    if Endpoint(address).address is None:
        return OWN_CLIENT, ("originate",)
    client = Client(address, user=origin.user)
    is_copy_of_list = origin.sender != entry.envelope.sender
    return client, ("data", "originate") if is_copy_of_list else ("data",)


def _match_recipients(before: Envelope, after: Envelope) -> dict[str, list[str]]:
    """Return the new addresses of the recipients that were rewritten, which keep the old one as their ORCPT."""
    kept = set(after.recipients)
    by_orcpt: dict[str, list[str]] = {}
    for item in after.recipients:
        by_orcpt.setdefault(item.orcpt, []).append(item.address)
    gone = (item for item in before.recipients if item not in kept)
    return {item.address: by_orcpt.get(item.orcpt or build_orcpt(item.address), []) for item in gone}


def _inherit(
    old: QueuedDelivery, routed: QueuedDelivery, token: str, holds: tuple[Hold, ...], *, is_only: bool
) -> QueuedDelivery:
    """Return a new delivery that is due now or stays held, with the rules of the old one beside those of its route."""
    wait = replace(_forget_refusals(old.wait), route=routed.wait.route, routed_by=routed.wait.routed_by).hold(holds)
    if wait.binding is None:
        wait = replace(wait, binding=routed.wait.binding, bound_by=routed.wait.bound_by)
    policy = old.policy
    if routed.policy != policy:
        policy = routed.policy.combine(replace(policy, above_bytes=0))
    return routed.but(
        state=DeliveryState.HELD if wait.holds else DeliveryState.QUEUED,
        attempts=old.attempts,
        next_attempt_at=None,
        delay_notified=old.delay_notified,
        transfer_token=token if is_only else split_token(token, routed.recipients),
        policy=ANY_WAY if policy == ANY_WAY else policy,
        wait=wait,
    )


def _forget_refusals(wait: Wait) -> Wait:
    """Return a record without the refusals of the old message. A verdict on its content, such as a virus, stays."""
    has_verdict = wait.refusal is not None and bool(wait.refusal.content_mark)
    renewed = wait if wait.holds else wait.renew(WaitReason.NONE, "")
    return replace(renewed, refusal=wait.refusal if has_verdict else None, objections=())
