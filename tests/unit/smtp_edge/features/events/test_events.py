"""Which delivery events an outcome has, and what they say."""

import asyncio
import json
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest

from router.decision import OutcomeKind
from router.waiting import WaitReason
from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.base.runtime.outside_server import ServerOut
from smtp_edge.config.sections.events import CLIENT, EventSettings
from smtp_edge.core.dispatch.settle.settlement import record_attempt
from smtp_edge.core.queue.entry import Claim, DeliveryState, QueuedDelivery, QueueEntry, RecipientOutcome, Settlement
from smtp_edge.core.queue.wait import Stuck, Wait
from smtp_edge.core.send.attempt import AttemptResult
from smtp_edge.envelope import Envelope, MailData, Original, Recipient
from smtp_edge.features.builtin_sinks.webhook import GONE, WebhookAnswer
from smtp_edge.features.events.writer import Event, EventWriter, encode_events, list_events
from smtp_edge.simulation.smtp.endpoint import ModelledWebhook
from tests.waiting import LIMIT_S

AT = datetime(2026, 3, 2, tzinfo=UTC)
ANN, BOB = Recipient("ann@example.net"), Recipient("bob@example.net")


def make_entry(queue_id="q"):
    envelope = Envelope("s@example.org", (ANN, BOB))
    return QueueEntry(queue_id, AT, AT, envelope, MailData(0, inline=b""), global_id="n/first")


def encode_event(event, entry, at=AT):
    (line,) = encode_events([event], entry, at)
    return line


def list_types(state, hop, *, attempts=0, fates=(), delivered=False):
    claim = Claim(make_entry(), QueuedDelivery("q", 0, "default", (ANN, BOB), attempts=attempts), 1)
    settlement = Settlement("q", 0, 1, state, hop=hop, fates=fates, delivered=delivered)
    return [event.type for event in list_events(claim, settlement)]


def test_only_the_relay_at_which_mail_ends_has_a_final_event() -> None:
    assert list_types(DeliveryState.RELAYED, "peer:b") == []
    assert list_types(DeliveryState.RELAYED, "host:a") == ["relayed"] * 2
    assert list_types(DeliveryState.RELAYED, "host:a", delivered=True) == ["delivered"] * 2
    assert list_types(DeliveryState.EXPIRED, "peer:b") == ["failed"] * 2


def test_only_the_first_deferral_has_an_event_and_recipients_fare_separately() -> None:
    fates = (
        RecipientOutcome(DeliveryState.FAILED, "550", (ANN,)),
        RecipientOutcome(DeliveryState.DEFERRED, "451", (BOB,)),
    )
    assert list_types(DeliveryState.DEFERRED, "host:a", fates=fates) == ["failed", "deferred"]
    assert list_types(DeliveryState.DEFERRED, "host:a", fates=fates, attempts=1) == ["failed"]
    assert list_types(DeliveryState.QUEUED, "") == []


@pytest.mark.parametrize(("due_at", "wanted"), [(None, ["deferred"]), (AT, [])])
def test_a_refusal_before_the_first_deferral_does_not_hide_it(due_at, wanted) -> None:
    delivery = QueuedDelivery(
        "q", 0, "default", (ANN,), next_attempt_at=due_at, wait=Wait(WaitReason.DEFERRED, "451 account paused")
    )
    events = list_events(Claim(make_entry(), delivery, 1), Settlement("q", 0, 1, DeliveryState.DEFERRED, hop="host:b"))
    assert [event.type for event in events] == wanted


def test_the_event_of_expired_mail_says_so() -> None:
    claim = Claim(make_entry(), QueuedDelivery("q", 0, "default", (ANN,)), 1)
    (event,) = list_events(claim, Settlement("q", 0, 1, DeliveryState.EXPIRED, reply="450 busy"))
    assert (event.type, event.reply) == ("failed", "expired in the queue; last: 450 busy")


def test_an_event_has_the_same_id_on_every_relay_and_the_queue_id_that_the_client_got() -> None:
    here, there = (json.loads(encode_event(Event("relayed", "a@b", name), make_entry(name))) for name in "xy")
    assert here["id"] == there["id"]
    assert there["data"]["queue_id"] == "first"
    assert json.loads(encode_event(Event("failed", "a@b", ""), make_entry()))["id"] != here["id"]


@pytest.mark.parametrize(
    ("reply", "wanted"),
    [
        ("250 2.0.0 Ok: queued as 4Xk9Lm2Pq", "4Xk9Lm2Pq"),
        ("250 OK id=1tK3xQ-0000aB-7Z", "1tK3xQ-0000aB-7Z"),
        ("250 Ok 0100018f2a3b4c5d-0a1b2c3d-1111-2222-3333-444455556666-000000", None),
        ("250 2.0.0 accepted\r\n\udcff", ""),
        ("550 5.1.1 not queued as x", ""),
    ],
)
def test_the_id_of_the_provider_is_taken_from_its_reply(reply, wanted) -> None:
    line = encode_event(Event("relayed", "a@b", reply), make_entry())
    assert json.loads(line)["data"]["provider_id"] == (reply.split()[-1] if wanted is None else wanted)
    assert line.isascii()
    assert b"\n" not in line


@pytest.mark.parametrize(
    ("waiting", "is_disk_low", "stored"), [(999_999, False, 1), (1_000_000, False, 0), (999, True, 1), (1000, True, 0)]
)
def test_events_are_dropped_before_they_take_the_last_disk_space(waiting, is_disk_low, stored) -> None:
    reporter = SimpleNamespace(new_queue_id=lambda at: "e", node_id="n", lifetime=timedelta(days=1))
    writer = EventWriter(
        EventSettings(), lambda: waiting, lambda: is_disk_low, lambda: 8_192_000_000, reporter, Problems(lambda: 0.0)
    )
    claim = Claim(make_entry(), QueuedDelivery("q", 0, "default", (ANN,)), 1)
    settlement = writer.add_to(claim, Settlement("q", 0, 1, DeliveryState.RELAYED, hop="host:a"), AT)
    assert [new.entry.has_events for new in settlement.reports] == [True] * stored


def test_an_event_names_the_id_sender_and_each_recipient_that_the_client_gave() -> None:
    given = ("ann@example.net", ("ann@example.net",)), ("sales@example.org", ("ann@example.net", "bob@example.net"))
    entry = replace(make_entry(), original=Original("shop@web1.internal", given, "n/submitted"))
    events = [json.loads(line) for line in encode_events([Event("relayed", ANN.address, "")], entry, AT)]
    keys = "queue_id", "original_sender", "original_recipient", "recipient"
    assert [[event["data"][key] for key in keys] for event in events] == [
        ["submitted", "shop@web1.internal", "ann@example.net", "ann@example.net"],
        ["submitted", "shop@web1.internal", "sales@example.org", "ann@example.net"],
    ]
    assert events[0]["id"] != events[1]["id"]


@pytest.mark.parametrize(("kind", "ids"), [("held", 2), ("relayed", 1)])
def test_only_a_second_hold_is_a_new_event(kind, ids) -> None:
    lines = [encode_event(Event(kind, "a@b", ""), make_entry(), at) for at in (AT, AT + timedelta(seconds=1))]
    assert len({json.loads(line)["id"] for line in lines}) == ids


def make_delivery(*numbers, client=CLIENT):
    """Return the delivery of some of ten events, in the form in which all releases store them."""

    async def read():
        return b"Content-Type: application/jsonl\r\n\r\n" + b"".join(b'{"id": "%d"}\r\n' % it for it in range(10))

    envelope = Envelope("", tuple(Recipient(f"{number}@events.0") for number in numbers))
    return SimpleNamespace(client=client, queue_id="q", envelope=envelope, read=read)


async def test_an_endpoint_that_is_gone_is_not_asked_again() -> None:
    endpoint = SimpleNamespace(status=410, events=[])
    sink = ModelledWebhook(endpoint, 1)
    first = await sink.deliver(make_delivery(0))
    endpoint.status = 200
    assert (first, await sink.deliver(make_delivery(0)), endpoint.events) == ([GONE], [GONE], [])


async def test_mail_to_the_address_of_events_is_not_posted() -> None:
    endpoint = SimpleNamespace(status=200, events=[])
    replies = await ModelledWebhook(endpoint, 1).deliver(make_delivery(0, 1, client="192.0.2.1"))
    assert ([reply.code for reply in replies], endpoint.events) == ([550, 550], [])


async def test_an_event_that_is_never_answered_does_not_pause_the_endpoint() -> None:
    class Endpoint(ModelledWebhook):
        async def _post(self, request):
            if request.key == "1":
                raise ServerOut("no answer in time")
            return WebhookAnswer(204)

    sink = Endpoint(None, 1)
    statuses = [(await sink.deliver(make_delivery(number)))[0].status for number in (1, 2)]
    assert statuses == ["4.4.2", "2.0.0"]


@pytest.mark.parametrize(("status", "is_stuck"), [(400, True), (500, True), (None, True), (503, False)])
async def test_an_event_counts_as_stuck_unless_its_failure_pauses_the_endpoint(status, is_stuck) -> None:
    class Endpoint(ModelledWebhook):
        async def _post(self, request):
            if status is None:
                raise ServerOut("no answer")
            return WebhookAnswer(status)

    (reply,) = await Endpoint(None, 1).deliver(make_delivery(1))
    claim = Claim(replace(make_entry(), has_events=True), QueuedDelivery("q", 0, "delivery-events", (ANN,)), 1)
    wait = record_attempt(claim, AttemptResult(OutcomeKind.MESSAGE_REFUSED), reply)
    assert (wait.stuck is Stuck.ENDPOINT_REFUSED) == is_stuck


async def test_events_share_the_connections_and_one_that_fails_or_hangs_stops_no_other() -> None:
    running, counts, last = set(), [], asyncio.Event()

    class Endpoint(ModelledWebhook):
        async def _post(self, request):
            running.add(request.key)
            counts.append(len(running))
            await (last.wait() if request.key == "1" else asyncio.sleep(0))
            if request.key == "9":
                last.set()
            running.remove(request.key)
            return WebhookAnswer(500 if request.key == "2" else 204)

    sink = Endpoint(None, 3)
    async with asyncio.timeout(LIMIT_S):
        both = await asyncio.gather(sink.deliver(make_delivery(1, 2, 4, 5)), sink.deliver(make_delivery(7, 8, 9)))
    assert [[reply.code for reply in replies] for replies in both] == [[250, 451, 250, 250], [250, 250, 250]]
    assert max(counts) == 3
