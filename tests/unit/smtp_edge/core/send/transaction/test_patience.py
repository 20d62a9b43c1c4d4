"""Silence ends an attempt, and slowness does not (RFC 5321 section 4.5.3.2); an old connection may end at any time."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from router.decision import OutcomeKind
from router.reading import About
from smtp_edge.core.send.connection.connector import ServerAddress
from smtp_edge.core.send.delivery_client import DeliveryClient
from tests.support.parts.clients import build_client, build_connector
from tests.unit.smtp_edge.core.send.jobs import ANN, BOB, job, target
from tests.unit.smtp_edge.core.send.sending import send_and_wait
from tests.unit.smtp_edge.core.send.servers import Script, SmtpServer, smtp_server
from tests.unit.smtp_edge.core.send.slow_servers import Slow, slow_server

SILENCE_S = 1.0


@asynccontextmanager
async def client_of(**seconds: float) -> AsyncIterator[DeliveryClient]:
    made = build_client(**{"connect_timeout_s": 5, "attempt_timeout_s": SILENCE_S, **seconds})
    yield made
    await made.close()


class LimitsMessages(Script):
    """Ends a session at a command of its second message."""

    def __init__(self, step: str, text: str = "too many messages in this session") -> None:
        super().__init__()
        self.text = text
        self.step, self.begun = step, 0

    def __getattribute__(self, name: str) -> object:
        usual = super().__getattribute__(name)
        if name == "mail":
            self.begun += 1
        if name != super().__getattribute__("step") or self.begun != 2:
            return usual
        too_many = f"421 4.7.0 {self.text}"
        return (lambda line: too_many) if name == "rcpt" else too_many


@pytest.mark.parametrize("step", ["mail", "rcpt", "data"])
async def test_a_421_on_a_used_connection_is_followed_by_a_new_one(step: str) -> None:
    async with client_of() as client, smtp_server(LimitsMessages(step)) as server:
        results = [await send_and_wait(client, target(server), job()) for _ in range(3)]
        assert [result.kind for result in results] == [OutcomeKind.ACCEPTED] * 3
        assert (server.seen.connections, len(server.seen.accepted)) == (2, 3)


@pytest.mark.parametrize("step", ["mail", "rcpt", "data"])
async def test_a_421_about_the_rate_is_reported_instead_of_being_followed_by_a_new_connection(step: str) -> None:
    async with client_of() as client, smtp_server(LimitsMessages(step, "too many messages, slow down")) as server:
        await send_and_wait(client, target(server), job())
        result = await send_and_wait(client, target(server), job())
        assert server.seen.connections == 1
        assert result.reading.about is About.RATE


async def test_a_421_on_a_new_connection_is_a_fault_of_the_host() -> None:
    async with client_of() as client, smtp_server(Script(mail="421 4.3.2 closing")) as server:
        result = await send_and_wait(client, target(server), job())
        assert (result.kind, server.seen.connections) == (OutcomeKind.HOP_TEMPFAIL, 1)


@pytest.mark.slow
@pytest.mark.rfc("5321 4.5.3.2b")
async def test_a_transaction_that_moves_is_never_cut() -> None:
    replying, taking = Slow(reply_s=0.6 * SILENCE_S), Slow(block_s=0.01)
    async with client_of() as client, slow_server(replying) as port, slow_server(taking) as other:
        sink = SmtpServer(Script())
        sink.port = port
        result = await send_and_wait(client, target(sink), job(ANN, BOB))
        assert (result.kind, replying.bodies) == (OutcomeKind.ACCEPTED, 1)
        sink.port = other
        large = b"Subject: x\r\n\r\n" + 40_000_000 // 64 * (b"x" * 62 + b"\r\n")
        result = await send_and_wait(client, target(sink), job(body=large))
        assert result.latency_s > SILENCE_S
        assert (result.kind, taking.bodies) == (OutcomeKind.ACCEPTED, 1)


@pytest.mark.slow
@pytest.mark.rfc("5321 4.5.3.2b")
async def test_the_reply_to_the_final_dot_may_take_longer() -> None:
    slow = Slow(final_s=2 * SILENCE_S)
    async with client_of(final_timeout_s=60) as client, slow_server(slow) as port:
        sink = SmtpServer(Script())
        sink.port = port
        result = await send_and_wait(client, target(sink), job())
        assert (result.kind, slow.bodies) == (OutcomeKind.ACCEPTED, 1)


@pytest.mark.slow
@pytest.mark.rfc("5321 4.5.3.2b")
async def test_a_host_that_greets_late_gets_its_mail_after_some_attempts() -> None:
    slow = Slow(greeting_s=0.5)
    async with client_of(connect_timeout_s=0.2, greeting_timeout_s=60) as client, slow_server(slow) as port:
        sink = SmtpServer(Script())
        sink.port = port
        results = [await send_and_wait(client, target(sink), job()) for _ in range(3)]
        assert results[0].reason == "greeting: timeout"
        assert results[-1].kind is OutcomeKind.ACCEPTED


@pytest.mark.slow
async def test_a_probe_that_hangs_after_the_greeting_ends_however_long_the_outage_is(monkeypatch) -> None:
    async def greet(reader, writer) -> None:
        writer.write(b"220 sink.test\r\n")
        await reader.read()
        writer.close()

    monkeypatch.setattr("smtp_edge.core.send.connection.connector.PROBED_SETUP_MAX_S", 0.1)
    monkeypatch.setattr("smtp_edge.core.send.connection.connector.ConnectTimeouts.allow_step", lambda *_: 3600)
    server = await asyncio.start_server(greet, "127.0.0.1", 0)
    async with server, client_of(connect_timeout_s=0.5) as client, asyncio.timeout(30):
        sink = SmtpServer(Script())
        sink.port = server.sockets[0].getsockname()[1]
        assert (await client.probe(target(sink))).kind is OutcomeKind.TIMEOUT


async def test_the_kernel_asks_a_silent_host_but_does_not_hang_up_within_the_ten_minutes() -> None:
    connector = build_connector(connect_timeout_s=30)
    async with smtp_server() as server:
        connection = await connector.open(target(server), ServerAddress("sink.test", "127.0.0.1"))
        read = connection.stream.info("socket").getsockopt
        idle_s, between_s, count = (
            read(socket.IPPROTO_TCP, name) for name in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT)
        )
        assert read(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert max(idle_s, between_s) < 60
        assert idle_s + count * between_s > 600
        connection.close()


async def test_a_host_that_hangs_up_before_its_greeting_is_described_in_plain_words() -> None:
    server = await asyncio.start_server(lambda _reader, writer: writer.close(), "127.0.0.1", 0)
    async with server, client_of() as client:
        sink = SmtpServer(Script())
        sink.port = server.sockets[0].getsockname()[1]
        result = await send_and_wait(client, target(sink), job())
        assert result.kind is OutcomeKind.CONNECT_FAILED
        assert result.reason == "greeting: the remote closed the connection"


@pytest.mark.parametrize(
    ("greeting", "shown"),
    [
        ("554 5.7.1 go away", "554 5.7.1 go away"),
        ("421 busy", "421 busy"),
        ("gibberish", "Malformed SMTP response line: gibberish"),
    ],
)
async def test_a_refused_greeting_is_described_as_the_host_wrote_it(greeting: str, shown: str) -> None:
    async with smtp_server(Script(greeting=greeting)) as server, client_of() as client:
        result = await send_and_wait(client, target(server), job())
        assert result.reason == f"greeting: {shown}"
