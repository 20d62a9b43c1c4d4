"""A transaction on a pooled connection needs no task, and ends as one on a new connection does."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest

from router.decision import Hop, OutcomeKind
from smtp_edge.core.send import delivery_client
from smtp_edge.core.send.connection.reply_stream import ReplyStream
from smtp_edge.core.send.delivery_client import DeliveryClient
from smtp_edge.envelope import BodyType
from tests.support.parts.clients import build_client
from tests.unit.smtp_edge.core.send.jobs import ANN, BOB, BODY, HOST, PREFIX, codes, job, some, target
from tests.unit.smtp_edge.core.send.sending import send_and_wait
from tests.unit.smtp_edge.core.send.servers import DROP, HANG, KEYWORDS, SLOW, Script, smtp_server
from tests.waiting import until

PEER = Hop.parse(f"peer:{'ab' * 16}")


@pytest.fixture
async def client() -> AsyncIterator[DeliveryClient]:
    made = build_client(connect_timeout_s=2, attempt_timeout_s=2)
    yield made
    await made.close()


async def test_the_message_arrives_byte_for_byte_on_the_connection_that_is_open(client: DeliveryClient) -> None:
    async with smtp_server() as server:
        usual = await send_and_wait(client, target(server), job(ANN, BOB))
        ended, tasks = asyncio.get_running_loop().create_future(), asyncio.all_tasks()
        client.send(target(server), job(ANN, BOB), lambda result: ended.set_result((result, asyncio.all_tasks())))
        assert asyncio.all_tasks() == tasks
        quick, tasks_at_the_end = await ended
        assert tasks_at_the_end == tasks
        assert server.seen.bodies == [PREFIX + BODY] * 2
        assert server.seen.connections == 1
        assert quick.latency_s > 0
        assert replace(quick, latency_s=usual.latency_s, new_connection=True) == usual


ACCEPTED, REFUSED, TEMPFAIL = OutcomeKind.ACCEPTED, OutcomeKind.MESSAGE_REFUSED, OutcomeKind.HOP_TEMPFAIL
LOST, IN_DOUBT = OutcomeKind.DISCONNECTED, OutcomeKind.IN_DOUBT


@pytest.mark.parametrize(
    ("change", "kind", "answers", "connections"),
    [
        ({"mail": "550 5.7.1 not you"}, REFUSED, [550, 550], 1),
        ({"mail": "421 4.3.2 closing"}, TEMPFAIL, [421, 421], 2),
        ({"mail": DROP}, LOST, [], 2),
        ({"rcpt": some("450 4.2.0 later")}, ACCEPTED, [250, 450], 1),
        ({"rcpt": some("550 5.1.1 who")}, ACCEPTED, [250, 550], 1),
        ({"rcpt": lambda line: "550 5.1.1 who"}, REFUSED, [550, 550], 1),
        ({"rcpt": some("421 4.3.2 closing")}, TEMPFAIL, [421, 421], 2),
        ({"rcpt": some(DROP)}, LOST, [], 2),
        ({"data": "451 4.3.0 broken"}, REFUSED, [451, 451], 2),
        ({"data": "250 2.0.0 what"}, LOST, [], 2),
        ({"data": DROP}, LOST, [], 2),
        ({"body": DROP}, IN_DOUBT, [], 1),
        ({"final": "554 5.6.0 spam"}, REFUSED, [554, 554], 1),
        ({"final": "452 4.3.1 full"}, REFUSED, [452, 452], 1),
        ({"final": "354 go on"}, IN_DOUBT, [], 1),
        ({"final": DROP}, IN_DOUBT, [], 1),
        ({"final": HANG}, IN_DOUBT, [], 1),
        ({"final": SLOW}, ACCEPTED, [250, 250], 1),
        ({"final": "nonsense"}, IN_DOUBT, [], 1),
    ],
)
async def test_a_pooled_connection_is_replaced_only_if_the_remote_cannot_have_the_message(
    client: DeliveryClient, change: dict[str, object], kind: OutcomeKind, answers: list[int], connections: int
) -> None:
    async with smtp_server(Script()) as server:
        await send_and_wait(client, target(server), job())
        vars(server.script).update(change)
        result = await send_and_wait(client, target(server), job(ANN, BOB))
        assert (result.kind, codes(result), server.seen.connections) == (kind, answers, connections)


async def test_a_deferral_that_a_new_session_has_got_too_costs_no_further_login(client: DeliveryClient) -> None:
    async with smtp_server(Script()) as server:
        takes = {"mail": "250 Ok", "data": "354 Go on"}
        defers = {"mail": "454 4.7.0 Rate exceeded", "data": "503 5.5.1 No sender"}
        for replies in (takes, defers) * 5:
            vars(server.script).update(replies)
            await send_and_wait(client, target(server), job())
        assert (len(server.seen.bodies), server.seen.connections) == (5, 2)


async def test_a_hop_that_is_down_ends_it_at_once_unless_it_may_have_the_message(client: DeliveryClient) -> None:
    async with smtp_server() as server:
        await send_and_wait(client, target(server), job())
        server.script.rcpt = lambda _line: HANG
        attempt = asyncio.create_task(send_and_wait(client, target(server), job()))
        await until(lambda: len(server.seen.said("RCPT")) == 2)
        client.forget(HOST)
        result = await asyncio.wait_for(attempt, 1)
        assert result.kind is OutcomeKind.DISCONNECTED
        assert result.reason.endswith(": the next hop is down")  # at MAIL or RCPT: the reply to MAIL may be unread


async def test_a_hop_that_is_down_may_still_answer_the_final_dot(client: DeliveryClient) -> None:
    async with smtp_server() as server:
        await send_and_wait(client, target(server), job())
        server.script.final = SLOW
        attempt = asyncio.create_task(send_and_wait(client, target(server), job()))
        await until(lambda: len(server.seen.bodies) == 2)
        assert client.awaits_verdicts
        client.forget(HOST)
        assert (await attempt).kind is OutcomeKind.ACCEPTED
        assert not client.awaits_verdicts


@pytest.fixture
async def peer(client, monkeypatch):
    """One that has just answered, however slow this machine is."""
    monkeypatch.setattr(delivery_client, "JUST_ANSWERED_S", 60)
    async with smtp_server(Script(keywords=(*KEYWORDS, "CHUNKING"))) as server:
        await send_and_wait(client, target(server, hop=PEER), job())
        yield server


async def test_a_peer_gets_the_mail_data_with_the_envelope(client, peer):
    result = await send_and_wait(client, target(peer, hop=PEER), job(body=b"Subject: x\r\n\r\n..\r\n"))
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
async def test_its_refusals_mean_what_they_mean_with_data(client, peer, monkeypatch, change):
    vars(peer.script).update(change)
    at_once = await send_and_wait(client, target(peer, hop=PEER), job(ANN, BOB))
    monkeypatch.setattr(delivery_client, "JUST_ANSWERED_S", 0)
    usual = await send_and_wait(client, target(peer, hop=PEER), job(ANN, BOB))
    assert (at_once.kind, at_once.replies, at_once.reason) == (usual.kind, usual.replies, usual.reason)


@pytest.mark.parametrize(("just_s", "kind"), [(60, OutcomeKind.IN_DOUBT), (0, OutcomeKind.DISCONNECTED)])
async def test_a_peer_that_answers_nothing_may_have_only_what_was_sent(client, peer, monkeypatch, just_s, kind):
    monkeypatch.setattr(delivery_client, "JUST_ANSWERED_S", just_s)
    peer.script.mail = DROP
    assert (await send_and_wait(client, target(peer, hop=PEER), job())).kind is kind


@pytest.mark.parametrize("lost", ["before", "at the last moment"])
@pytest.mark.parametrize("way", ["pooled", "peer", "new", "large", "binary", "large binary"])
async def test_a_message_that_may_be_another_relays_is_not_completed(
    client: DeliveryClient, monkeypatch: pytest.MonkeyPatch, way: str, lost: str
) -> None:
    own, write_soon = [lost != "before"], ReplyStream.write_soon

    def lose_before_the_write(stream: ReplyStream, data: bytes, *check: object) -> None:
        write_soon(stream, data, *check)
        if data.endswith(b"\r\n.\r\n") or data == b".\r\n" or b" LAST\r\n" in data:
            own[0] = False

    monkeypatch.setattr(delivery_client, "JUST_ANSWERED_S", 60)
    async with smtp_server(Script(keywords=(*KEYWORDS, "CHUNKING", "BINARYMIME"))) as server:
        there = replace(target(server), hop=PEER if way == "peer" else HOST)
        await send_and_wait(client, there, job())
        if way == "new":
            client.forget(HOST)
        what = job(
            body=BODY + (b"x" * 998 + b"\r\n") * (300 if "large" in way else 0),
            body_type=BodyType.BINARY_MIME if "binary" in way else BodyType.SEVEN_BIT,
        )
        monkeypatch.setattr(ReplyStream, "write_soon", lose_before_the_write)
        result = await send_and_wait(client, there, replace(what, is_own=lambda: own[0]))
        assert result.kind is OutcomeKind.CANCELLED
        assert result.reason.endswith("another relay may have taken over the message")
        await send_and_wait(client, there, job())
        assert server.seen.bodies == [PREFIX + BODY] * 2


async def test_an_acceptance_counts_only_after_the_socket_has_taken_the_final_dot(client: DeliveryClient) -> None:
    async with smtp_server() as server:
        await send_and_wait(client, target(server), job())
        server.script.final = HANG
        attempt = asyncio.create_task(send_and_wait(client, target(server), job()))
        await until(lambda: client.awaits_verdicts)
        (transaction,) = client._transactions
        stream = transaction.connection.stream
        stream.pause_writing()
        stream.data_received(b"250 2.0.0 early\r\n")
        assert client.awaits_verdicts
        stream.resume_writing()
        assert (await attempt).kind is OutcomeKind.ACCEPTED
