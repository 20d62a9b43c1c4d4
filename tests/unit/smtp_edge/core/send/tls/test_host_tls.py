"""TLS towards one host: what follows a failed handshake, client certificates, old versions and clear passwords."""

import ssl
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from router.decision import OutcomeKind
from smtp_edge.core.send.delivery_client import DeliveryClient
from tests.support.parts.clients import build_client
from tests.support.servers.certificates import issue, server_context
from tests.unit.smtp_edge.core.send.jobs import ANN, BOB, codes, job, target
from tests.unit.smtp_edge.core.send.sending import send_and_wait
from tests.unit.smtp_edge.core.send.servers import DROP, Script, smtp_server


@pytest.fixture
async def client() -> AsyncIterator[DeliveryClient]:
    made = build_client(connect_timeout_s=5, attempt_timeout_s=5)
    yield made
    await made.close()


@pytest.fixture
def context(tmp_path: Path) -> ssl.SSLContext:
    return server_context(issue("sink.test").write(tmp_path / "server.pem"))


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        (Script(mail="530 5.7.0 Must issue a STARTTLS command first"), [451, 451]),
        (Script(rcpt=lambda line: "550 relaying denied" if "bob" in line else "250 ok"), [250, 451]),
        (Script(final="554 5.7.1 refused"), [451, 451]),
        (Script(rcpt=lambda line: "550 5.1.1 no such user" if "bob" in line else "250 ok"), [250, 550]),
    ],
    ids=["MAIL", "RCPT", "dot", "no mailbox"],
)
async def test_a_refusal_in_clear_text_after_a_failed_handshake_is_temporary(
    client: DeliveryClient, script: Script, expected: list[int]
) -> None:
    script.keywords, script.starttls = ("STARTTLS",), DROP
    async with smtp_server(script) as server:
        assert codes(await send_and_wait(client, target(server, tls="opportunistic"), job(ANN, BOB))) == expected


async def test_a_refusal_stands_if_the_host_offers_no_tls(client: DeliveryClient) -> None:
    async with smtp_server(Script(final="554 5.7.1 refused")) as server:
        assert codes(await send_and_wait(client, target(server, tls="opportunistic"), job())) == [554]


async def test_the_message_after_a_failed_handshake_tries_tls_again(
    client: DeliveryClient, context: ssl.SSLContext
) -> None:
    script = Script(keywords=("STARTTLS",), starttls=DROP, context=context)
    async with smtp_server(script) as server:
        first = await send_and_wait(client, target(server, tls="opportunistic"), job())
        script.starttls = "220 go ahead"
        second = await send_and_wait(client, target(server, tls="opportunistic"), job())
        assert (codes(first), first.tls, codes(second), second.tls[:3]) == ([250], "", [250], "TLS")


@pytest.mark.parametrize("tls", ["opportunistic", "encrypted"])
async def test_a_client_certificate_is_presented_only_to_its_own_smart_host(
    client: DeliveryClient, context: ssl.SSLContext, tmp_path: Path, tls: str
) -> None:
    pair = issue("relay.test", usage=None)
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(cadata=pair.pem.decode())
    async with smtp_server(Script(keywords=("STARTTLS",), context=context)) as server:
        known = target(server, tls=tls, certificate=pair.write(tmp_path / "client.pem"))
        assert codes(await send_and_wait(client, known, job())) == [250]
        assert codes(await send_and_wait(client, target(server, tls="encrypted"), job())) == []


async def test_a_host_with_a_client_certificate_gets_no_mail_without_tls(
    client: DeliveryClient, tmp_path: Path
) -> None:
    async with smtp_server(Script(keywords=("STARTTLS",), starttls=DROP)) as server:
        chosen = target(server, tls="opportunistic", certificate=tmp_path / "client.pem")
        assert (await send_and_wait(client, chosen, job())).kind is OutcomeKind.TLS_FAILED
        assert server.seen.said("MAIL") == []


@pytest.mark.filterwarnings("ignore:ssl.TLSVersion.TLSv1:DeprecationWarning")  # the test needs an old version
async def test_tls_1_0_is_used_only_with_the_host_that_may_have_it(
    client: DeliveryClient, context: ssl.SSLContext
) -> None:
    context.set_ciphers("DEFAULT:@SECLEVEL=0")
    context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1
    async with smtp_server(Script(keywords=("STARTTLS",), context=context)) as server:
        allowed = await send_and_wait(client, target(server, tls="encrypted", tls_version_min="1.0"), job())
        other = await send_and_wait(client, target(server, tls="encrypted"), job())
        assert (codes(allowed), allowed.tls.split()[0], other.kind) == ([250], "TLSv1", OutcomeKind.TLS_FAILED)


async def test_the_operator_can_allow_a_password_without_tls(client: DeliveryClient, tmp_path: Path) -> None:
    (tmp_path / "password").write_text("secret\n")
    async with smtp_server(Script(keywords=("AUTH PLAIN",))) as server:
        chosen = target(server, user="sue", password_file=tmp_path / "password", password_without_tls=True)
        assert codes(await send_and_wait(client, chosen, job())) == [250]
        assert server.seen.said("AUTH") == ["AUTH PLAIN AHN1ZQBzZWNyZXQ="]
