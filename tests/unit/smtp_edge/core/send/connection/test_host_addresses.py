"""Finding a way to a host: raced addresses, the other servers of a smart host, silent connections and HELO."""

import asyncio
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from router.decision import OutcomeKind
from smtp_edge.core.send.connection import sockets
from smtp_edge.core.send.delivery_client import DeliveryClient
from smtp_edge.testing.ports import find_port
from tests.support.parts.clients import build_client, build_target
from tests.support.servers.certificates import issue, server_context
from tests.support.servers.names import SERVFAIL
from tests.unit.smtp_edge.core.send.jobs import HOST, codes, job, target
from tests.unit.smtp_edge.core.send.mx_lab import DOMAIN, TWO, bodies, lab
from tests.unit.smtp_edge.core.send.sending import send_and_wait
from tests.unit.smtp_edge.core.send.servers import DROP, HANG, RESET, Script, smtp_server, smtp_servers
from tests.unit.smtp_edge.core.send.silences import shorten_patience

FULL = "452 4.3.1 insufficient system storage"


@pytest.fixture
async def client(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[DeliveryClient]:
    """Provide a client that never times out by itself, and for which every name is 127.0.0.1 and 127.0.0.2."""
    monkeypatch.setattr("smtp_edge.core.send.dns.system_resolver._ask", lambda _host: ["127.0.0.1", "127.0.0.2"])
    made = build_client(connect_timeout_s=3600, attempt_timeout_s=3600)
    yield made
    await made.close()


@contextmanager
def black_hole(port: int) -> Iterator[None]:
    """Make 127.0.0.1 ignore connection requests, by filling the backlog of a socket that accepts none."""
    with socket.create_server(("127.0.0.1", port), backlog=0), socket.create_connection(("127.0.0.1", port)):
        yield


async def test_an_address_that_does_not_answer_is_overtaken_and_then_tried_last(
    client: DeliveryClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with smtp_server(host="127.0.0.2", port=find_port(set())) as server:  # it must be free on both addresses
        with black_hole(server.port):
            for head_start_s in (0.01, 3600):
                monkeypatch.setattr(sockets, "HEAD_START_S", head_start_s)
                result = await asyncio.wait_for(send_and_wait(client, target(server, host="two.test"), job()), 30)
                assert (codes(result), result.remote) == ([250], f"two.test[127.0.0.2]:{server.port}")
                client.forget(HOST)


@pytest.mark.parametrize(
    "script", [Script(mail=FULL), Script(final=FULL), Script(data=DROP)], ids=["MAIL", "dot", "EOF"]
)
async def test_a_smart_host_in_trouble_is_tried_at_its_other_address(client: DeliveryClient, script: Script) -> None:
    async with smtp_servers(script, Script()) as servers:
        for _ in range(2):
            assert codes(await send_and_wait(client, target(servers[0], host="two.test"), job())) == [250]
            client.forget(HOST)
        assert [server.seen.connections for server in servers] == [1, 2]


async def test_trouble_on_a_pooled_connection_leads_to_the_other_address(client: DeliveryClient) -> None:
    script = Script()
    async with smtp_servers(script, Script()) as servers:
        await send_and_wait(client, target(servers[0], host="two.test"), job())
        script.mail = FULL
        assert codes(await send_and_wait(client, target(servers[0], host="two.test"), job())) == [250]
        assert bodies(servers) == [1, 1]


@pytest.mark.parametrize(
    "script",
    [
        Script(final=DROP),
        Script(final="554 5.7.1 virus found"),
        Script(mail="451 4.7.1 rate limit exceeded"),
        Script(keywords=("AUTH PLAIN",), auth="535 5.7.8 wrong password"),
    ],
    ids=["in doubt", "content", "throttle", "login"],
)
async def test_other_failures_are_not_repeated_at_the_other_address(client: DeliveryClient, script: Script) -> None:
    user = "sue" if script.auth.startswith("535") else ""
    async with smtp_servers(script, Script()) as servers:
        chosen = target(servers[0], host="two.test", user=user, password_without_tls=True)
        assert (await send_and_wait(client, chosen, job())).kind is not OutcomeKind.ACCEPTED
        assert [server.seen.connections for server in servers] == [1, 0]


async def test_a_smart_host_is_found_by_its_mx_records_also_in_refused_networks() -> None:
    async with (
        smtp_servers(Script(mail=FULL), Script()) as servers,
        lab(TWO, servers[0].port, refuse=["127.0.0.0/8"]) as made,
    ):
        result = await send_and_wait(made.client, build_target(HOST, DOMAIN, made.port, mx_lookup=True), job())
        assert (codes(result), result.remote) == ([250], f"b.test[127.0.0.2]:{made.port}")
        assert len(servers[0].seen.said("MAIL")) == 1


@pytest.mark.parametrize("rows", [["0 ."], SERVFAIL, ["10 gone.test."], ["10 relay.test."]])
async def test_mail_waits_if_a_smart_host_has_no_usable_mx_host(rows: list[str]) -> None:
    async with lab({"example.test MX": rows}, 25) as made:
        result = await send_and_wait(made.client, build_target(HOST, DOMAIN, 25, mx_lookup=True), job())
        assert (result.kind, result.replies) == (OutcomeKind.CONNECT_FAILED, ())


@pytest.mark.parametrize(
    ("host", "certified", "secure", "accepted"),
    [
        ("a.test", "a.test", set(), False),
        ("a.test", "a.test", {"test"}, True),
        ("a.test", DOMAIN, set(), True),
        ("mx.example.test", "mx.example.test", set(), True),
    ],
)
async def test_an_unconfirmed_mx_record_does_not_choose_the_name_in_the_certificate(
    tmp_path: Path, host: str, certified: str, secure: set[str], accepted: bool
) -> None:
    authority = issue("authority", ca=True)
    (tmp_path / "ca.pem").write_bytes(authority.pem)
    context = server_context(issue(certified, authority, names=(certified,)).write(tmp_path / "server.pem"))
    records = {"example.test MX": [f"10 {host}."], f"{host} A": ["127.0.0.1"]}
    async with (
        smtp_server(Script(keywords=("STARTTLS",), context=context)) as server,
        lab(records, server.port, secure=secure) as made,
    ):
        chosen = target(server, tls="starttls", tls_ca=tmp_path / "ca.pem", host=DOMAIN, mx_lookup=True)
        result = await send_and_wait(made.client, chosen, job())
        assert result.kind is (OutcomeKind.ACCEPTED if accepted else OutcomeKind.TLS_FAILED)


async def test_a_pooled_connection_that_stays_silent_is_replaced(
    client: DeliveryClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    shorten_patience(monkeypatch)
    script = Script()
    async with smtp_server(script) as server:
        await send_and_wait(client, target(server), job())
        script.mail = HANG
        attempt = asyncio.create_task(send_and_wait(client, target(server), job()))
        while len(server.seen.said("MAIL")) < 2:  # noqa: ASYNC110
            await asyncio.sleep(0)
        script.mail = "250 ok"
        assert codes(await asyncio.wait_for(attempt, 30)) == [250]
        assert (server.seen.connections, len(server.seen.bodies)) == (2, 2)


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        (Script(ehlo=DROP), [250]),
        (Script(ehlo=RESET), [250]),
        (Script(ehlo=DROP, rcpt=lambda _: "550 no such user"), [550]),
        (Script(ehlo=DROP, mail="530 Must issue a STARTTLS command first"), [451]),
    ],
)
async def test_a_server_that_hangs_up_on_ehlo_gets_helo(
    client: DeliveryClient, script: Script, expected: list[int]
) -> None:
    async with smtp_server(script) as server:
        assert codes(await send_and_wait(client, target(server, tls="opportunistic"), job())) == expected
        assert server.seen.commands[:2] == ["EHLO relay.test", "HELO relay.test"]


@pytest.mark.parametrize("changes", [{"tls": "encrypted"}, {"protocol": "lmtp"}, {"user": "sue"}])
async def test_helo_is_not_tried_if_the_session_needs_extensions(
    client: DeliveryClient, changes: dict[str, str]
) -> None:
    async with smtp_server(Script(ehlo=DROP)) as server:
        assert (await send_and_wait(client, target(server, **changes), job())).kind is OutcomeKind.CONNECT_FAILED
        assert server.seen.connections == 1
