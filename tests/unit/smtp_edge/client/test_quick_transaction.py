"""The way without a task ends as the way with one does, wherever the remote leaves the usual dialogue."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest

from router.decision import Hop, OutcomeKind
from smtp_edge.client.attempt import AttemptResult, DeliveryJob, DeliveryTarget
from smtp_edge.client.delivery_client import DeliveryClient
from smtp_edge.client.transaction import quick_transaction
from smtp_edge.client.transaction.dialogue import OutboundTransaction
from smtp_edge.envelope import BodyType
from tests.unit.smtp_edge.client.servers import DROP, HANG, KEYWORDS, SLOW, Script, smtp_server
from tests.unit.smtp_edge.client.test_delivery_client import ANN, BOB, BODY, HOST, PREFIX, job, some, target
from tests.unit.smtp_edge.dispatch.fakes import until

PEER = Hop.parse(f"peer:{'ab' * 16}")


@pytest.fixture
async def client() -> AsyncIterator[DeliveryClient]:
    made = DeliveryClient(hostname="relay.test", identity=None, connect_timeout_s=2, attempt_timeout_s=2)
    yield made
    await made.close()


async def quickly(client: DeliveryClient, target: DeliveryTarget, job: DeliveryJob) -> AttemptResult:
    ended: asyncio.Future[AttemptResult | OutboundTransaction] = asyncio.get_running_loop().create_future()
    assert client.begin(target, job, ended.set_result)
    end = await ended
    return end if isinstance(end, AttemptResult) else await client.go_on(target, job, end)


async def test_the_message_arrives_byte_for_byte_on_the_connection_that_is_open(client: DeliveryClient) -> None:
    async with smtp_server() as server:
        assert not client.begin(target(server), job(), lambda _end: None), "there is no connection yet"
        usual = await client.attempt(target(server), job(ANN, BOB))
        quick = await quickly(client, target(server), job(ANN, BOB))
        assert server.seen.bodies == [PREFIX + BODY] * 2
        assert server.seen.connections == 1
        assert quick.latency_s > 0
        assert replace(quick, latency_s=usual.latency_s, new_connection=True) == usual


@pytest.mark.parametrize(
    "change",
    [
        {"mail": "550 5.7.1 not you"},
        {"mail": "421 4.3.2 closing"},
        {"mail": DROP},
        {"rcpt": some("450 4.2.0 later")},
        {"rcpt": some("550 5.1.1 who")},
        {"rcpt": lambda line: "550 5.1.1 who"},
        {"rcpt": some("421 4.3.2 closing")},
        {"rcpt": some(DROP)},
        {"data": "451 4.3.0 broken"},
        {"data": "250 2.0.0 what"},
        {"data": DROP},
        {"body": DROP},
        {"final": "554 5.6.0 spam"},
        {"final": "452 4.3.1 full"},
        {"final": "354 go on"},
        {"final": DROP},
        {"final": HANG},
        {"final": SLOW},
        {"final": "nonsense"},
    ],
    ids=lambda change: "-".join(f"{name}-{value}"[:20] for name, value in change.items()),
)
async def test_whatever_the_remote_says_the_result_is_the_same(
    client: DeliveryClient, change: dict[str, object]
) -> None:
    results = []
    for way in (client.attempt, lambda target, job: quickly(client, target, job)):
        async with smtp_server(Script()) as server:
            await client.attempt(target(server), job())
            for name, value in change.items():
                setattr(server.script, name, value)
            result = await way(target(server), job(ANN, BOB))
            results.append(replace(result, latency_s=0, remote=""))
    assert results[0] == results[1]


async def test_a_hop_that_is_down_ends_it_at_once_unless_it_may_have_the_message(client: DeliveryClient) -> None:
    async with smtp_server() as server:
        await client.attempt(target(server), job())
        server.script.rcpt = lambda _line: HANG
        attempt = asyncio.create_task(quickly(client, target(server), job()))
        await until(lambda: len(server.seen.said("RCPT")) == 2)
        client.forget(HOST)
        result = await asyncio.wait_for(attempt, 1)
        assert result.kind is OutcomeKind.DISCONNECTED
        assert result.reason.endswith(": the next hop is down")  # at MAIL or RCPT: the reply to MAIL may be unread


async def test_all_that_has_no_task_can_be_handed_over_to_one(client: DeliveryClient) -> None:
    async with smtp_server() as server:
        await client.attempt(target(server), job())
        server.script.final = SLOW
        ends: list[AttemptResult | OutboundTransaction] = []
        assert client.begin(target(server), job(), ends.append)
        await until(lambda: len(server.seen.bodies) == 2)
        assert client.awaits_verdicts
        client.hand_over()
        (begun,) = ends
        assert isinstance(begun, OutboundTransaction)
        assert client.awaits_verdicts
        result = await client.go_on(target(server), job(), begun)
        assert result.kind is OutcomeKind.ACCEPTED
        assert not client.awaits_verdicts


@pytest.fixture
async def peer(client, monkeypatch):
    """One that has just answered, however slow this machine is."""
    monkeypatch.setattr(quick_transaction, "JUST_ANSWERED_S", 60)
    async with smtp_server(Script(keywords=(*KEYWORDS, "CHUNKING"))) as server:
        await client.attempt(target(server, hop=PEER), job())
        yield server


async def test_a_peer_gets_the_mail_data_with_the_envelope(client, peer):
    result = await quickly(client, target(peer, hop=PEER), job(body=b"Subject: x\r\n\r\n..\r\n"))
    assert result.kind is OutcomeKind.ACCEPTED
    assert (len(peer.seen.chunks), peer.seen.bodies[1]) == (1, PREFIX + b"Subject: x\r\n\r\n.\r\n")


@pytest.mark.parametrize(
    "change",
    [
        {"mail": "451 4.3.0 not now", "final": "503 5.5.1 MAIL first"},
        {"mail": "421 4.3.2 closing"},
        {"rcpt": some("451 4.4.4 no route")},
        {"rcpt": lambda line: "451 4.4.4 no route", "final": "554 5.5.1 no valid recipients"},
        {"final": "452 4.3.1 full"},
        {"final": DROP},
    ],
)
async def test_its_refusals_mean_what_they_mean_with_data(client, peer, change):
    vars(peer.script).update(change)
    at_once = await quickly(client, target(peer, hop=PEER), job(ANN, BOB))
    usual = await client.attempt(target(peer, hop=PEER), job(ANN, BOB))
    assert (at_once.kind, at_once.replies, at_once.reason) == (usual.kind, usual.replies, usual.reason)


@pytest.mark.parametrize(("just_s", "kind"), [(60, OutcomeKind.IN_DOUBT), (0, OutcomeKind.DISCONNECTED)])
async def test_a_peer_that_answers_nothing_may_have_only_what_was_sent(client, peer, monkeypatch, just_s, kind):
    monkeypatch.setattr(quick_transaction, "JUST_ANSWERED_S", just_s)
    peer.script.mail = DROP
    assert (await quickly(client, target(peer, hop=PEER), job())).kind is kind


@pytest.mark.parametrize("way", ["quick", "peer", "task", "large", "binary"])
async def test_a_message_that_may_be_another_relays_is_not_completed(client: DeliveryClient, way: str) -> None:
    async with smtp_server(Script(keywords=(*KEYWORDS, "CHUNKING", "BINARYMIME"))) as server:
        there = replace(target(server), hop=PEER if way == "peer" else HOST)
        await client.attempt(there, job())
        jobs = {"large": job(body=BODY + b"line\r\n" * 50_000), "binary": job(body_type=BodyType.BINARY_MIME)}
        taken = replace(jobs.get(way, job()), is_own=lambda: False)
        result = await (quickly(client, there, taken) if way in ("quick", "peer") else client.attempt(there, taken))
        assert result.kind is OutcomeKind.CANCELLED
        assert result.reason.endswith("another relay may have taken over the message")
        await client.attempt(there, job())
        assert server.seen.bodies == [PREFIX + BODY] * 2
