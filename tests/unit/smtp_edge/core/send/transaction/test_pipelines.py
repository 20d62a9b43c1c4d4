"""An envelope behind the previous final dot saves a round trip, and endangers neither of the two messages."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass, field, replace

import pytest

from router.decision import OutcomeKind
from router.reading import Step
from smtp_edge.core.send.attempt import AttemptHandle, AttemptResult, DeliveryJob, DeliveryTarget
from smtp_edge.core.send.connection.reply_stream import ReplyStream
from smtp_edge.core.send.connection.tcp_state import TcpState
from smtp_edge.core.send.delivery_client import DeliveryClient
from smtp_edge.core.send.transaction import driver, pipelines
from tests.support.parts.clients import build_client
from tests.unit.smtp_edge.core.send.jobs import BODY, HOST, PREFIX, job, target
from tests.unit.smtp_edge.core.send.sending import send_and_wait
from tests.unit.smtp_edge.core.send.servers import HANG, Script, smtp_server
from tests.unit.smtp_edge.core.send.silences import Listener, shorten_patience
from tests.waiting import LIMIT_S, until

ACCEPTED, CANCELLED, REFUSED = OutcomeKind.ACCEPTED, OutcomeKind.CANCELLED, OutcomeKind.MESSAGE_REFUSED
MESSAGE, ENVELOPE_OK = PREFIX + BODY + b".\r\n", "250 sender\r\n250 recipient\r\n354 go on"
NEXT = replace(job(), surplus=1)


@dataclass
class Talk:
    """A client, and the server's end of its one connection, on which the test itself reads and replies."""

    client: DeliveryClient
    target: DeliveryTarget
    sessions: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]]
    results: dict[str, AttemptResult] = field(default_factory=dict)
    handles: dict[str, AttemptHandle] = field(default_factory=dict)

    def send(self, name: str, what: DeliveryJob) -> None:
        self.handles[name] = self.client.send(self.target, what, lambda result: self.results.update({name: result}))

    async def read(self, end: bytes) -> bytes:
        return await asyncio.wait_for(self.sessions[0][0].readuntil(end), LIMIT_S)

    async def read_rest(self) -> bytes:
        return await asyncio.wait_for(self.sessions[0][0].read(), LIMIT_S)

    def say(self, text: str) -> None:
        self.sessions[0][1].write(text.encode() + b"\r\n")

    async def kinds(self, *names: str) -> list[OutcomeKind]:
        await until(lambda: all(name in self.results for name in names))
        return [self.results[name].kind for name in names]

    async def take_message(self) -> None:
        self.say(ENVELOPE_OK)
        assert await self.read(b"\r\n.\r\n") == MESSAGE

    async def follow(self, what: DeliveryJob = NEXT) -> None:
        """Let message B send its envelope while A waits for its final reply."""
        self.send("b", what)
        assert (await self.read(b"DATA\r\n")).startswith(b"MAIL FROM:")


@pytest.fixture
async def talk() -> AsyncIterator[Talk]:
    """A connection on which one message was accepted, and on which message A then has sent its final dot."""
    sessions: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []
    server = await asyncio.start_server(lambda *ends: sessions.append(ends), "127.0.0.1", 0)
    client = build_client(connect_timeout_s=5, attempt_timeout_s=30)
    made = Talk(client, DeliveryTarget(HOST, "127.0.0.1", server.sockets[0].getsockname()[1], tls="none"), sessions)
    made.send("first", job())
    await until(lambda: bool(sessions))
    made.say("220 sink.test")
    await made.read(b"\r\n")
    made.say("250-sink.test\r\n250 PIPELINING")
    await made.read(b"DATA\r\n")
    await made.take_message()
    made.say("250 first")
    await made.kinds("first")
    made.send("a", job())
    await made.read(b"DATA\r\n")
    await made.take_message()
    yield made
    for handle in made.handles.values():
        handle.cancel()
    await client.close()
    server.close()
    for _, writer in sessions:
        writer.close()


async def test_each_message_gets_its_own_final_reply_on_one_connection(talk: Talk) -> None:
    assert list(talk.client.find_round_trips()) == [HOST]
    await talk.follow()
    talk.say("552 5.3.4 A is too large")
    await talk.take_message()
    talk.say("250 B is queued")
    assert await talk.kinds("a", "b") == [REFUSED, ACCEPTED]
    assert [talk.results[name].reply.text for name in "ab"] == ["A is too large", "B is queued"]
    assert len(talk.sessions) == 1


async def test_a_third_message_waits_for_the_dot_of_the_second(talk: Talk) -> None:
    await talk.follow()
    talk.send("c", replace(job(), surplus=2))
    talk.say("250 A")
    await talk.take_message()
    await talk.read(b"DATA\r\n")
    talk.say("250 B")
    await talk.take_message()
    talk.say("250 C")
    assert (await talk.kinds("a", "b", "c"), len(talk.sessions)) == ([ACCEPTED] * 3, 1)


async def test_an_attempt_opens_a_connection_if_enough_others_share_one(talk: Talk) -> None:
    await talk.follow()
    talk.send("c", NEXT)
    await until(lambda: len(talk.sessions) == 2)
    assert list(talk.results) == ["first"]


async def test_only_the_first_message_is_in_doubt_when_the_connection_is_lost(talk: Talk) -> None:
    await talk.follow()
    talk.sessions[0][1].close()
    assert await talk.kinds("a", "b") == [OutcomeKind.IN_DOUBT, CANCELLED]


async def test_a_host_that_ends_the_session_after_a_message_keeps_that_one(talk: Talk) -> None:
    await talk.follow()
    talk.say("250 A\r\n421 4.3.2 enough for one session")
    await until(lambda: len(talk.sessions) == 2)
    assert (await talk.kinds("a"), "b" in talk.results) == ([ACCEPTED], False)


@pytest.mark.parametrize("why", ["down", "cancelled", "slow"])
async def test_taking_the_second_message_back_leaves_the_first_its_reply(
    talk: Talk, why: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    await talk.follow()
    if why == "cancelled":
        talk.handles["b"].cancel()
    elif why == "down":
        talk.client.forget(HOST)
        assert await talk.kinds("b") == [OutcomeKind.DISCONNECTED]
    else:
        monkeypatch.setattr(pipelines, "WAIT_MAX_S", 0.0)
        assert await talk.kinds("b") == [CANCELLED]
    talk.say("250 A")
    assert await talk.kinds("a") == [ACCEPTED]
    assert await talk.read_rest() == b"", "the host would read anything more as the mail data of B"


async def test_the_dot_of_the_second_message_is_withheld_if_another_relay_has_taken_it_over(talk: Talk) -> None:
    await talk.follow(replace(NEXT, is_own=lambda: False))
    talk.say(f"250 A\r\n{ENVELOPE_OK}")
    assert (await talk.kinds("a", "b"), await talk.read_rest()) == ([ACCEPTED, CANCELLED], b"")


async def test_a_refused_recipient_of_the_second_message_is_an_ordinary_refusal(talk: Talk) -> None:
    await talk.follow()
    talk.say("250 A\r\n250 sender\r\n550 5.1.1 who\r\n503 5.5.1 no recipients")
    assert await talk.kinds("a", "b") == [ACCEPTED, REFUSED]
    assert not talk.client._pipelines._paused_until


@pytest.mark.parametrize(
    ("replies", "kinds"),
    [
        ("554 SMTP synchronization error", [CANCELLED, CANCELLED]),
        ("250 A\r\n503 5.5.1 nested MAIL\r\n503 no\r\n503 no", [ACCEPTED, CANCELLED]),
        ("250 A", [ACCEPTED, CANCELLED]),
    ],
    ids=["objects at the dot", "objects at MAIL", "discards the envelope"],
)
async def test_a_host_that_mishandles_the_early_envelope_bounces_nothing_and_gets_no_more(
    talk: Talk, replies: str, kinds: list[OutcomeKind], monkeypatch: pytest.MonkeyPatch
) -> None:
    await talk.follow()
    talk.say(replies)
    await talk.kinds("a")
    monkeypatch.setattr(pipelines, "WAIT_MAX_S", 0.0)
    assert await talk.kinds("a", "b") == kinds
    assert list(talk.client._pipelines._paused_until) == [HOST]


async def test_a_connection_that_is_used_up_gets_no_further_envelope(
    talk: Talk, monkeypatch: pytest.MonkeyPatch
) -> None:
    (ahead,) = talk.client._transactions
    ahead.connection.used_count = talk.target.messages_per_connection_max - 1
    talk.send("b", NEXT)
    talk.say("250 A")
    assert await talk.read_rest() == b"QUIT\r\n"
    monkeypatch.setattr(pipelines, "WAIT_MAX_S", 0.0)
    assert await talk.kinds("a", "b") == [ACCEPTED, CANCELLED]


async def test_a_host_whose_packets_vanish_is_left_before_the_dot_but_not_after_it(
    talk: Talk, monkeypatch: pytest.MonkeyPatch
) -> None:
    await talk.follow()
    (ahead, _) = talk.client._transactions
    assert ahead.connection.stream.read_tcp_state().retransmissions == 0
    monkeypatch.setattr(driver, "VANISHED_S", 0.0)
    monkeypatch.setattr(ReplyStream, "read_tcp_state", lambda _self: TcpState(retransmissions=2))
    assert await talk.kinds("b") == [OutcomeKind.TIMEOUT]
    talk.say("250 A")
    assert await talk.kinds("a") == [ACCEPTED]


async def test_a_host_without_pipelining_is_not_offered_to_the_router() -> None:
    client = build_client(connect_timeout_s=5, attempt_timeout_s=30)
    async with smtp_server(Script(keywords=())) as server:
        await send_and_wait(client, target(server), job())
        server.script.final = HANG
        handle = client.send(target(server), job(), lambda _result: None)
        await until(lambda: len(server.seen.bodies) == 2)
        assert client.find_round_trips() == {}
        handle.cancel()
    await client.close()


async def test_a_message_behind_another_reports_only_its_own_silence(
    talk: Talk, monkeypatch: pytest.MonkeyPatch
) -> None:
    shorten_patience(monkeypatch)
    monkeypatch.setattr("smtp_edge.core.send.patience.Patience.allow", lambda *_: 0.05)
    ahead = Listener()
    behind = Listener()
    await talk.follow(replace(NEXT, on_silence=ahead))
    talk.say("250 A")
    await talk.take_message()
    talk.send("c", replace(NEXT, on_silence=behind))
    await ahead.wait(5)
    assert not behind.steps
    talk.say("250 B\r\n250 sender")
    assert await talk.kinds("a", "b", "c") == [ACCEPTED, ACCEPTED, OutcomeKind.TIMEOUT]
    assert behind.steps == {(Step.RCPT, True)}
