"""Builds the entry of a received message, with a delivery for each class of its recipients. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import TypedDict

from smtp_edge.envelope import NOT_FORWARDED, Client, ReceivedMessage, Recipient, Transfer
from smtp_edge.queue.classify import REFUSED, Groups, split_token
from smtp_edge.queue.entry import DeliveryState, NewEntry, QueuedDelivery, QueueEntry
from smtp_edge.smtp.missing_fields import build_missing
from smtp_edge.smtp.received import build_received

AGE_MAX_S = 60 * 86400
"""Largest age that is believed from a peer (XAGE). More comes from a wrong clock, and would expire the mail at once."""


def build_entry(
    message: ReceivedMessage,
    groups: Groups,
    *,
    queue_id: str,
    at: datetime,
    node_id: str,
    hostname: str,
    lifetime: timedelta,
    fresh: DeliveryState,
) -> NewEntry:
    """Build the queue entry of a received message, with one delivery for each class of its recipients.

    `fresh` is the state of the deliveries that can be attempted now.
    """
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
    if message.completed:
        received += build_missing(message.data.header, queue_id=queue_id, hostname=hostname, at=at)
    if transfer is None:
        origin, received_at = f"{node_id}/{queue_id}", at
        base = f"{origin}/0"
    else:
        base = transfer.token
        origin = base.rpartition("/")[0]
        received_at = at - timedelta(seconds=min(transfer.age_s, AGE_MAX_S)) if transfer.age_s else at
    entry = QueueEntry(
        queue_id,
        received_at,
        received_at + lifetime,
        message.envelope,
        message.data,
        transfer.trace if transfer is not None else (),
        origin,
        received,
        _describe(client),
        client.user,
    )
    tried = transfer is not None and (transfer.attempts or transfer.due_s or transfer.delay_notified)
    if len(groups) == 1 and not (tried or message.held or message.refused):  # nearly always
        (class_id,) = groups
        delivery = QueuedDelivery(queue_id, 0, class_id, groups[class_id][1], fresh, transfer_token=base)
        return NewEntry(entry, (delivery,))
    return NewEntry(entry, _build_deliveries(message, groups, entry, base, fresh, at))


def _build_deliveries(
    message: ReceivedMessage, groups: Groups, entry: QueueEntry, base: str, fresh: DeliveryState, at: datetime
) -> tuple[QueuedDelivery, ...]:
    """Build the deliveries of a message that is split, held or deferred. `base` is its transfer token."""
    queue_id, deliveries = entry.queue_id, list[QueuedDelivery]()
    state = _state_of(message.transfer, fresh, at, entry.expires_at)
    parts = _part_held(groups, dict(message.held)) if message.held else _parts(groups)
    for class_id, recipients, reason in parts:
        deliveries.append(
            QueuedDelivery(
                queue_id,
                len(deliveries),
                class_id,
                recipients,
                transfer_token=base if len(parts) == 1 else split_token(base, recipients),
                **(_State(state=DeliveryState.HELD, last_reply=reason) if reason else state),
            )
        )
    for reply in dict.fromkeys([reply for _, reply in message.refused]):
        members = tuple(item for item, said in message.refused if said == reply)
        token, told = split_token(base, members), f"{reply.status} {reply.text}"
        deliveries.append(
            QueuedDelivery(queue_id, len(deliveries), REFUSED, members, fresh, last_reply=told, transfer_token=token)
        )
    return tuple(deliveries)


Part = tuple[str, tuple[Recipient, ...], str]
"""A class id, its recipients, and the reason why they are held (empty if they are not)."""


def _parts(groups: Groups) -> list[Part]:
    return [(class_id, recipients, "") for class_id, (_, recipients) in groups.items()]


def _part_held(groups: Groups, held: Mapping[Recipient, str]) -> list[Part]:
    """Split recipients into deliveries. Held recipients get their own, one for each class and reason."""
    found: dict[tuple[str, str], list[Recipient]] = {}
    for class_id, (_, recipients) in groups.items():
        for recipient in recipients:
            found.setdefault((class_id, held.get(recipient, "")), []).append(recipient)
    return [(class_id, tuple(recipients), reason) for (class_id, reason), recipients in found.items()]


class _State(TypedDict, total=False):
    """The state that a delivery keeps from the previous relay, or gets from a quarantine."""

    state: DeliveryState
    last_reply: str
    attempts: int
    next_attempt_at: datetime
    delay_notified: bool


def _describe(client: Client) -> str:
    forwarded = str(client.forwarded) if client.forwarded is not NOT_FORWARDED else ""
    return " ".join(filter(None, (client.address, client.helo, client.user or client.peer_id, forwarded)))


def _state_of(transfer: Transfer | None, fresh: DeliveryState, at: datetime, expires_at: datetime) -> _State:
    if transfer is None:
        return _State(state=fresh)
    found = _State(state=fresh, attempts=transfer.attempts, delay_notified=transfer.delay_notified)
    if transfer.due_s:
        found["state"] = DeliveryState.DEFERRED
        found["next_attempt_at"] = min(expires_at, at + timedelta(seconds=transfer.due_s))
    return found
