"""A silent smart host is reported to the job, whose message leaves only while the host cannot have it."""

import asyncio
import socket
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest

from router.decision import ACCEPTED, Hop, HopKind, LateAnswer, OutcomeKind
from router.reading import Move, Step
from smtp_edge.core.send.attempt import AttemptResult, DeliveryTarget
from smtp_edge.core.send.delivery_client import DeliveryClient
from smtp_edge.core.send.patience import VERDICT_STEPS, Patience
from smtp_edge.core.send.silence import SilenceWatch
from smtp_edge.core.send.transaction import driver
from tests.support.parts.clients import build_client, build_target
from tests.unit.smtp_edge.core.send.jobs import BODY, HOST, codes, job, target
from tests.unit.smtp_edge.core.send.mx_lab import DOMAIN, TWO, bodies, lab
from tests.unit.smtp_edge.core.send.sending import send_and_wait
from tests.unit.smtp_edge.core.send.servers import DROP, HANG, Script, smtp_server, smtp_servers
from tests.unit.smtp_edge.core.send.silences import Listener, shorten_patience
from tests.unit.smtp_edge.core.send.slow_servers import Slow, slow_server
from tests.waiting import until

LARGE = BODY + (b"x" * 98 + b"\r\n") * 3000
LOGIN = {"user": "sue", "password_without_tls": True}
HANGS = {
    Step.GREETING: Script(greeting=HANG),
    Step.EHLO: Script(ehlo=HANG),
    Step.STARTTLS: Script(keywords=("STARTTLS",), starttls=HANG),
    Step.AUTH: Script(keywords=("AUTH PLAIN",), auth=HANG),
    Step.MAIL: Script(mail=HANG),
    Step.RCPT: Script(keywords=("PIPELINING", "CHUNKING"), rcpt=lambda _: HANG),
    Step.DATA: Script(data=HANG),
    Step.MAIL_DATA: Script(keywords=("CHUNKING",), data=HANG),
}


@pytest.fixture
async def client(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[DeliveryClient]:
    """Provide a client with short patience, for which every name is 127.0.0.1 and 127.0.0.2."""
    shorten_patience(monkeypatch)
    monkeypatch.setattr("smtp_edge.core.send.dns.system_resolver._ask", lambda _host: ["127.0.0.1", "127.0.0.2"])
    made = build_client(connect_timeout_s=5, attempt_timeout_s=5)
    yield made
    await made.close()


async def send(client: DeliveryClient, where: DeliveryTarget, listener: Listener, body: bytes = BODY) -> AttemptResult:
    return await send_and_wait(client, where, replace(job(body=body), on_silence=listener))


@pytest.mark.parametrize("protocol", ["smtp", "lmtp"])
@pytest.mark.parametrize("step", [step for step in Step if step not in (Step.CONNECT, *VERDICT_STEPS)])
async def test_a_message_leaves_when_its_job_says_so(client: DeliveryClient, step: Step, protocol: str) -> None:
    listener = Listener(stays=1)
    async with smtp_server(HANGS[step]) as server:
        where = target(server, tls="opportunistic", protocol=protocol, **(LOGIN if step is Step.AUTH else {}))
        result = await send(client, where, listener, LARGE if step is Step.MAIL_DATA else BODY)
    assert listener.steps == {(step, True)}
    assert (result.kind, result.silence) == (OutcomeKind.TIMEOUT, listener.heard[1])
    assert result.reason.startswith(f"silent at {step} for ")
    assert (server.seen.connections, server.seen.bodies) == (1, [])


async def test_a_message_leaves_a_host_that_accepts_no_connection(client: DeliveryClient) -> None:
    listener = Listener()
    with socket.create_server(("127.0.0.1", 0), backlog=0) as full, socket.create_connection(full.getsockname()):
        result = await send(client, build_target(HOST, *full.getsockname()), listener)
    assert (result.kind, listener.steps) == (OutcomeKind.TIMEOUT, {(Step.CONNECT, True)})


async def test_a_message_leaves_a_host_that_stops_reading(client: DeliveryClient) -> None:
    listener = Listener()
    async with slow_server(Slow(block_s=60)) as port:
        result = await send(client, build_target(HOST, "127.0.0.1", port), listener, LARGE * 40)
    assert (result.kind, listener.steps) == (OutcomeKind.TIMEOUT, {(Step.MAIL_DATA, True)})


@pytest.mark.parametrize("ending", ["leaves", "host is down", "node stops"])
async def test_a_dot_that_is_held_up_in_the_socket_is_taken_back(client: DeliveryClient, ending: str) -> None:
    listener = Listener(stays=0 if ending == "leaves" else 10**6)
    loop = asyncio.get_running_loop()
    with socket.socket() as server:
        server.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        server.bind(("127.0.0.1", 0))
        server.listen()
        server.setblocking(False)
        where = build_target(HOST, *server.getsockname())
        attempt = asyncio.create_task(send(client, where, listener, LARGE[:30_000] + b"\r\n"))
        session, _ = await loop.sock_accept(server)
    with session:
        for reply in (b"220 hello\r\n", b"250 ok\r\n", b"250 ok\r\n", b"250 ok\r\n"):
            await loop.sock_sendall(session, reply)
            await loop.sock_recv(session, 1000)
        await loop.sock_sendall(session, b"354 go on\r\n")
        await until(lambda: (Step.MAIL_DATA, True) in listener.steps)
        if ending == "host is down":
            client.forget(HOST)
        if ending == "node stops":
            client.give_up_verdicts("stopped")
        assert (await attempt).kind is (OutcomeKind.TIMEOUT if ending == "leaves" else OutcomeKind.DISCONNECTED)
        with pytest.raises(ConnectionResetError):
            await read_all(session)


async def read_all(session: socket.socket) -> None:
    while await asyncio.get_running_loop().sock_recv(session, 65536):
        pass


@pytest.mark.parametrize("keyword", ["PIPELINING", "CHUNKING"])
async def test_a_message_stays_after_its_end(client: DeliveryClient, keyword: str) -> None:
    listener = Listener()
    async with smtp_server(Script(keywords=(keyword,), final=HANG)) as server:
        attempt = asyncio.create_task(send(client, target(server), listener))
        await listener.wait(2)
        client.give_up_verdicts("stopped")
        assert ((await attempt).reason, listener.steps) == ("final dot: stopped", {(Step.DOT, False)})


async def test_messages_behind_a_hung_login_leave_too(client: DeliveryClient) -> None:
    first = Listener(stays=10**6)
    async with smtp_server(HANGS[Step.AUTH]) as server:
        handle = client.send(target(server, **LOGIN), replace(job(), on_silence=first), print)
        await first.wait(1)
        result = await send(client, target(server, **LOGIN), Listener())
        handle.cancel()
    assert (result.silence.step, len(server.seen.said("AUTH"))) == (Step.AUTH, 1)


@pytest.mark.parametrize("pooled", [False, True])
async def test_after_a_silent_envelope_only_the_next_message_tries_another_address(
    client: DeliveryClient, pooled: bool
) -> None:
    script = Script()
    async with smtp_servers(script, Script()) as servers:
        where = target(servers[0], host="two.test")
        if pooled:
            await asyncio.gather(send(client, where, Listener()), send(client, where, Listener()))
        script.mail = HANG
        assert (await send(client, where, Listener())).kind is OutcomeKind.TIMEOUT
        assert servers[1].seen.connections == 0
        assert codes(await send(client, where, Listener())) == [250]


@pytest.mark.parametrize(
    ("second", "connections", "reports"), [("220 hello", [1, 1], 0), (HANG, [1, 1], 1), (DROP, [2, 1], 1)]
)
async def test_one_address_that_does_not_greet_is_no_silence_of_the_host(
    client: DeliveryClient, second: str, connections: list[int], reports: int
) -> None:
    listener = Listener()
    async with smtp_servers(Script(greeting=HANG), Script(greeting=second)) as servers:
        result = await send(client, target(servers[0], host="two.test"), listener)
    assert result.kind is (OutcomeKind.TIMEOUT if reports else OutcomeKind.ACCEPTED)
    assert ([server.seen.connections for server in servers], len(listener.heard)) == (connections, reports)


@pytest.mark.slow
async def test_a_host_that_is_always_slow_is_learned(client: DeliveryClient) -> None:
    listeners = [Listener() for _ in range(3)]
    async with slow_server(Slow(greeting_s=0.15, reply_s=0.15, final_s=0.15)) as port:
        where = build_target(HOST, "127.0.0.1", port)
        await client.probe(where)
        for listener in listeners:
            await send(client, where, listener)
    assert [listener.steps for listener in listeners] == [{(Step.MAIL, True)}, {(Step.DOT, False)}, set()]


async def test_our_own_slow_disk_is_no_silence(client: DeliveryClient, monkeypatch: pytest.MonkeyPatch) -> None:
    async def read_slowly(*_: object) -> AsyncIterator[bytes]:
        yield await asyncio.sleep(0.2, BODY)

    monkeypatch.setattr("smtp_edge.core.send.transaction.mail_data.read_stored", read_slowly)
    async with smtp_server() as server:
        assert codes(await send(client, target(server), Listener(), LARGE)) == [250]


async def test_a_silent_connection_to_an_mx_host_is_replaced_without_a_report(monkeypatch: pytest.MonkeyPatch) -> None:
    shorten_patience(monkeypatch)
    monkeypatch.setattr(driver, "FIRST_REPLY_S", 0.2)
    listener = Listener()
    async with smtp_servers(Script()) as servers, lab(TWO, servers[0].port) as made:
        where = DeliveryTarget(Hop(HopKind.MX, DOMAIN), DOMAIN, made.port)
        await send(made.client, where, listener)
        servers[0].script.mail = HANG
        servers[0].script = Script()
        await send(made.client, where, listener)
    assert (bodies(servers), listener.heard) == ([2], [])


def test_a_pause_of_this_process_is_no_silence_and_reports_are_a_second_apart() -> None:
    listener = Listener(stays=10)
    watch = SilenceWatch(Patience(), replace(job(), on_silence=listener), 1)
    for quarter in range(28):
        watch.check(Step.RCPT, 0, 60 + quarter / 4)
    assert [report.silent_s for report in listener.heard] == pytest.approx([5.65, 6.65, 7.65])


async def test_a_late_reply_to_a_message_that_has_left_is_heard_and_gets_no_mail_data(client: DeliveryClient) -> None:
    has_left = asyncio.Event()
    answers = []
    rest = asyncio.get_running_loop().create_future()

    async def serve(reader, writer):
        for reply in (b"220 ready\r\n", b"250 hello\r\n", b"250 sender\r\n", b"250 recipient\r\n"):
            writer.write(reply)
            await reader.readline()
        await has_left.wait()
        writer.write(b"354 go on\r\n")
        rest.set_result(await reader.read())
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        leaving = replace(job(), on_silence=Listener(), keep_session=lambda: answers.append)
        result = await send_and_wait(client, build_target(HOST, *server.sockets[0].getsockname()), leaving)
        has_left.set()
        assert (result.silence.step, await rest, answers) == (Step.DATA, b"", [LateAnswer(ACCEPTED, is_usual=True)])


async def send_and_hear(client: DeliveryClient, where: DeliveryTarget, reply: asyncio.Event) -> LateAnswer:
    """Let a message leave its session, have the server `reply`, and return how that session ends."""
    answer = asyncio.get_running_loop().create_future()
    leaving = replace(job(), on_silence=Listener(), keep_session=lambda: answer.set_result)
    assert (await send_and_wait(client, where, leaving)).silence
    reply.set()
    return await answer


@pytest.mark.parametrize(
    ("reply", "kind", "is_usual"), [(b"535 5.7.3 No", OutcomeKind.LOGIN_REFUSED, False), (b"235 Ok", ACCEPTED, True)]
)
async def test_a_login_runs_to_its_end_after_the_message_has_left(
    client: DeliveryClient, reply: bytes, kind: OutcomeKind, is_usual: bool
) -> None:
    may_reply = asyncio.Event()
    rests = asyncio.Queue()

    async def serve(reader, writer):
        for line in (b"220 ready\r\n", b"250-hello\r\n250 AUTH PLAIN\r\n"):
            writer.write(line)
            await reader.readline()
        await may_reply.wait()
        writer.write(reply + b"\r\n")
        rests.put_nowait(await reader.read())
        writer.close()

    async with await asyncio.start_server(serve, ["127.0.0.1"], 0) as server:
        where = build_target(HOST, "two.test", server.sockets[0].getsockname()[1], **LOGIN)
        answer = await send_and_hear(client, where, may_reply)
        assert (answer.kind, answer.is_usual) == (kind, is_usual)
        assert b"MAIL" not in await rests.get()


async def test_only_two_sessions_that_messages_have_left_stay_open(client: DeliveryClient) -> None:
    kept = []
    async with smtp_server(HANGS[Step.MAIL]) as server:
        for _ in range(4):
            leaving = replace(job(), on_silence=Listener(), keep_session=lambda: kept.append(1) or print)
            await send_and_wait(client, target(server), leaving)
        await client.close()
    assert len(kept) == 2


async def test_a_message_that_is_freed_after_its_end_is_in_doubt(client: DeliveryClient) -> None:
    async with smtp_server(Script(final=HANG)) as server:
        result = await send(client, target(server), Listener(after_dot=Move.CLOSE))
    assert (result.kind, result.silence.step) == (OutcomeKind.IN_DOUBT, Step.DOT)
