"""Builds the queue entry of a received message, with one delivery for each class of its recipients. It does no I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import timedelta

from router.policy import ANY_WAY, Submission
from router.priority import NORMAL
from router.waiting import WaitReason
from smtp_edge.base.smtp.received import build_received
from smtp_edge.config.own_classes import REFUSED
from smtp_edge.core.dispatch.context import Context
from smtp_edge.core.dispatch.transfer import Record, receive_wait
from smtp_edge.core.queue.classify import Groups, choose_policy, choose_priority, split_token
from smtp_edge.core.queue.entry import IS_CLAIMED, DeliveryState, NewEntry, QueuedDelivery, QueueEntry
from smtp_edge.core.queue.fair_share import find_lane
from smtp_edge.core.queue.wait import Hold, Holder, Wait
from smtp_edge.envelope import NOT_FORWARDED, Client, ReceivedMessage, Recipient

AGE_MAX_S = 60 * 86400
"""Largest age that is believed from a peer (XAGE). More comes from a wrong clock, and would expire the mail at once."""


def build_entry(
    context: Context,
    message: ReceivedMessage,
    groups: Groups,
    submission: Submission,
    record: Record,
    *,
    claimed: bool,
    holds: Sequence[Hold] = (),
) -> NewEntry:
    """Build the queue entry of a received message.

    `record` is what a peer has sent with the message, and `holds` apply to all its recipients. With `claimed`, the
    deliveries that can be attempted now start in the claimed state.
    """
    at, fresh = context.clock(), IS_CLAIMED if claimed else DeliveryState.QUEUED
    queue_id, hostname = context.new_queue_id(at), context.configuration.hostname
    transfer, client, recipients = message.transfer, message.client, message.envelope.recipients
    received = build_received(
        client,
        hostname=hostname,
        queue_id=queue_id,
        at=at,
        recipients=recipients,
        tls=client.tls,
        anonymous=message.anonymous,
    )
    if not message.traced:
        received = b""
    if transfer is None:
        origin, received_at = f"{context.node_id}/{queue_id}", at
        base = f"{origin}/0"
    else:
        base = transfer.token
        origin = base.rpartition("/")[0]
        received_at = at - timedelta(0, min(transfer.age_s, AGE_MAX_S), 1000 * transfer.age_ms)
    entry = QueueEntry(
        queue_id,
        received_at,
        received_at + context.configuration.lifetime,
        message.envelope,
        message.data,
        transfer.trace if transfer is not None else (),
        origin,
        received,
        _describe(client),
        client.user,
        submission.stranger,
        submission.selected,
        first_client=transfer.submitter if transfer is not None else "",
        original=message.original or record.original,
        generation=record.generation,
    )
    priority, lane = transfer.priority if transfer else NORMAL, find_lane(submission.sender, submission.user)
    tried = transfer is not None and (
        transfer.attempts or transfer.due_s or transfer.delay_notified or transfer.refusal or transfer.record
    )
    if len(groups) == 1 and not (tried or holds or message.held or message.refused):  # nearly always
        ((class_id, (found, members)),) = groups.items()
        priority, policy = choose_priority(found, priority), found.policy if found is not None else ANY_WAY
        delivery = QueuedDelivery(
            queue_id, 0, class_id, members, fresh, transfer_token=base, priority=priority, lane=lane, policy=policy
        )
        return NewEntry(entry, (delivery,))
    blank = QueuedDelivery(queue_id, 0, "", (), fresh, transfer_token=base, priority=priority, lane=lane)
    model = blank.but(policy=record.policy)
    if transfer is not None:
        wait = receive_wait(transfer, record, at)
        model = model.but(attempts=transfer.attempts, delay_notified=transfer.delay_notified, wait=wait)
        if transfer.due_s:
            due_at = min(entry.expires_at, at + timedelta(seconds=transfer.due_s))
            model = model.but(state=DeliveryState.DEFERRED, next_attempt_at=due_at)
    deliveries = (*_divide(model, groups, dict(message.held), holds), *_list_refused(blank, message))
    return NewEntry(entry, tuple(delivery.but(copy=copy) for copy, delivery in enumerate(deliveries)))


def _divide(
    model: QueuedDelivery, groups: Groups, quarantined: dict[Recipient, str], holds: Sequence[Hold]
) -> Iterator[QueuedDelivery]:
    """Yield a delivery like `model` for each class. Quarantined recipients get their own, one for each reason."""
    parts: dict[tuple[str, str], list[Recipient]] = {}
    for class_id, (_, recipients) in groups.items():
        for recipient in recipients:
            parts.setdefault((class_id, quarantined.get(recipient, "")), []).append(recipient)
    for (class_id, words), members in parts.items():
        found = groups[class_id][0]
        delivery = model.but(
            class_id=class_id,
            recipients=tuple(members),
            transfer_token=model.transfer_token if len(parts) == 1 else split_token(model.transfer_token, members),
            priority=choose_priority(found, model.priority),
            policy=choose_policy(found, model.policy),
        )
        if own := [*([Hold(Holder.SINK, words=words)] if words else []), *holds]:
            delivery = delivery.but(state=DeliveryState.HELD, next_attempt_at=None, wait=model.wait.hold(own))
        yield delivery


def _list_refused(blank: QueuedDelivery, message: ReceivedMessage) -> Iterator[QueuedDelivery]:
    """Yield a delivery for each reply with which sinks have refused recipients, so that these are bounced."""
    for reply in dict.fromkeys([reply for _, reply in message.refused]):
        members = tuple(item for item, said in message.refused if said == reply)
        yield blank.but(
            class_id=REFUSED,
            recipients=members,
            wait=Wait(WaitReason.REFUSED_HERE, reply.text, status=reply.status or "5.0.0"),
            transfer_token=split_token(blank.transfer_token, members),
            priority=NORMAL,
            lane=0,
        )


def _describe(client: Client) -> str:
    forwarded = str(client.forwarded) if client.forwarded is not NOT_FORWARDED else ""
    return " ".join(filter(None, (client.address, client.helo, client.user or client.peer_id, forwarded)))
