"""Entries for tests of the queue."""

import asyncio
import itertools
from dataclasses import replace
from datetime import UTC, datetime, timedelta

from router.priority import NORMAL, Priority
from router.reading import About, Reading, Stage
from router.waiting import WaitReason
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.core.queue.cut_through import CutThroughMessage
from smtp_edge.core.queue.entry import (
    Claim,
    DeliveryState,
    HistoryNote,
    NewEntry,
    OperatorDecision,
    QueuedDelivery,
    QueueEntry,
    Settlement,
)
from smtp_edge.core.queue.queue_ids import QueueIds
from smtp_edge.core.queue.search.selection import Selection
from smtp_edge.core.queue.sql.schema.rows import BODY_COLUMNS, decode_body
from smtp_edge.core.queue.sql.store import DatabaseStore
from smtp_edge.core.queue.wait import BY_OPERATOR, NO_WAIT, Hold, Holder, RefusalNote, Wait
from smtp_edge.envelope import Envelope, MailData, Origin, Original, Recipient

AT = datetime(2026, 3, 1, 12, 0, tzinfo=UTC)
HEADER = b"Subject: hello\r\nFrom: a@sender.example\r\n\r\n"
IDS = QueueIds("test-node")
_SECONDS = itertools.count()
NOTE = RefusalNote(
    Reading(About.CONTENT, Stage.DOT, True, '"böse = 100%"'), "host:a", ("host:a",), AT, True, "0123abcd"
)
FULL_WAIT = Wait(
    WaitReason.DEFERRED,
    "451 später",
    (Hold(Holder.STOP, "user:ann"), Hold(Holder.SINK, words='a "virus"'), BY_OPERATOR),
    NOTE,
    own_failures=1,
    route_failures=2,
    sink_failures=3,
    needs_exit=True,
    may_return=True,
    chosen_class="default",
    status="5.1.1",
    hung_at=("host:slow",),
    accepted_by=("host:main",),
)
"""A record in which every field is set."""


def build_new(
    *class_ids: str,
    addresses: tuple[str, ...] = ("rcpt@example.org",),
    data: MailData | None = None,
    received_at: datetime = AT,
    queue_id: str = "",
    priority: Priority = NORMAL,
    lane: int = 0,
) -> NewEntry:
    """An entry with one delivery for each class (default: one of class `default`), each with all addresses."""
    queue_id = queue_id or IDS.new(AT)
    recipients = tuple(Recipient(address) for address in addresses)
    entry = QueueEntry(
        queue_id=queue_id,
        received_at=received_at,
        expires_at=received_at + timedelta(days=5),
        envelope=Envelope("a@sender.example", recipients, smtputf8=True, envid="abc+2B", ret="HDRS"),
        data=data or MailData(len(HEADER) + 6, HEADER + b"body\r\n", header=HEADER),
        trace=("node-x", "node-y"),
        global_id=f"node-x/{queue_id}",
        received_field=b"Received: from \xfcber by here\r\n",
        client="192.0.2.1 mail.sender.example",
        client_address="192.0.2.1",
        written_by=Origin("a@sender.example", "sue"),
    )
    deliveries = tuple(
        QueuedDelivery(
            queue_id,
            copy,
            class_id,
            recipients,
            transfer_token=f"node-x/{queue_id}/{copy}",
            priority=priority,
            lane=lane,
        )
        for copy, class_id in enumerate(class_ids or ("default",))
    )
    return NewEntry(entry, deliveries)


def build_end(claim: Claim, state: DeliveryState = DeliveryState.RELAYED, **fields: object) -> Settlement:
    """A settlement of a claim. A delivery that goes on waiting remembers the reply, as after an attempt."""
    reply = fields.get("reply", "")
    if state is DeliveryState.HELD or (reply and not state.final):
        wait = Wait(WaitReason.DEFERRED if reply.startswith("45") else WaitReason.ATTEMPT_FAILED, reply)
        fields.setdefault("wait", (wait if reply else NO_WAIT).hold([BY_OPERATOR] * (state is DeliveryState.HELD)))
    return Settlement(claim.delivery.queue_id, claim.delivery.copy, claim.token, state, **fields)  # type: ignore[arg-type]


def build_deferral(claim: Claim, minutes: float, **fields: object) -> Settlement:
    """A settlement that defers a claim until some minutes after AT."""
    next_at = AT + timedelta(minutes=minutes)
    return build_end(claim, DeliveryState.DEFERRED, next_attempt_at=next_at, hop="host:a", reply="451 later", **fields)


def build_note(event: str, minutes: float = 0) -> HistoryNote:
    """A line of history."""
    return HistoryNote(AT + timedelta(minutes=minutes), event, "host:a", "250 ok", "detail")


async def hold(store: DatabaseStore, queue_id: str) -> int:
    """Hold what waits of a message, as an operator does; how many deliveries."""
    return await _order(store, queue_id, (DeliveryState.QUEUED, DeliveryState.DEFERRED), DeliveryState.HELD)


async def release(store: DatabaseStore, queue_id: str) -> int:
    """Release what is held of a message; how many deliveries."""
    return await _order(store, queue_id, (DeliveryState.HELD,), DeliveryState.QUEUED)


async def _order(store: DatabaseStore, queue_id: str, before: tuple[DeliveryState, ...], after: DeliveryState) -> int:
    page = await store.find(Selection(queue_ids=(queue_id,), states=before), 100)
    note = HistoryNote(AT, {"held": "held", "queued": "released"}[after.value], detail="by sue")
    decided = [
        OperatorDecision(claim.delivery.state, build_end(claim, after, attempted=False, notes=(note,)))
        for claim in page.found
    ]
    return sum(await store.change(decided))


async def wait_outcome(message: CutThroughMessage) -> bool:
    """Wait for the outcome, in place of `on_answer`. Raises StoreError if the client keeps the message."""
    if message.outcome is None:
        told = asyncio.Event()
        message.on_answer = lambda _outcome: told.set()
        await told.wait()
    if isinstance(message.outcome, StoreError):
        raise message.outcome
    return bool(message.outcome)


async def read_data(store: DatabaseStore, queue_id: str) -> MailData | None:
    """Return the stored mail data of a message, or None if it has none."""
    query = (
        f"SELECT e.size_bytes, e.spool, {BODY_COLUMNS} FROM entry e JOIN body b USING (queue_id) WHERE e.queue_id = ?"
    )
    row = await store._ask(lambda connection: connection.execute(query, (queue_id,)).fetchone())
    return None if row is None else decode_body(row[0], row[1], row[2:], store._find_file)


def build_post(count: int) -> NewEntry:
    """An entry with a delivery for each member of a list. The client has also named the first member itself."""
    addresses = tuple(f"m{number}@example.org" for number in range(count))
    new = build_new(addresses=addresses)
    original = Original("ann@example.org", (("list@example.org", addresses), (addresses[0], addresses[:1])))
    entry = replace(new.entry, envelope=replace(new.entry.envelope, verp=True), original=original)
    members = enumerate(entry.envelope.recipients)
    return NewEntry(entry, tuple(new.deliveries[0].but(copy=copy, recipients=(member,)) for copy, member in members))
