"""OAuth 2.0 towards smart hosts: a token endpoint and an SMTP server of our own."""

import asyncio
import ssl
import sys
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest
from msgspec import structs

from router.decision import Hop, OutcomeKind
from smtp_edge.config.settings import OAuthSettings
from smtp_edge.core.send.attempt import DeliveryTarget
from smtp_edge.core.send.connection.access_tokens import RETRY_S, AccessTokens, TokenFault
from tests.support.parts.clients import build_client
from tests.support.parts.listening import write_certificate
from tests.unit.smtp_edge.core.send.connection.token_endpoint import SECRET, Clock, Endpoint, open_endpoint
from tests.unit.smtp_edge.core.send.jobs import job
from tests.unit.smtp_edge.core.send.sending import send_and_wait
from tests.unit.smtp_edge.core.send.servers import Script, smtp_server


@pytest.fixture
async def endpoint(tmp_path: Path) -> AsyncIterator[Endpoint]:
    async with open_endpoint(tmp_path) as made:
        yield made


async def test_client_credentials_give_one_token_for_many_connections(endpoint: Endpoint) -> None:
    tokens = AccessTokens(Clock())
    assert await asyncio.gather(*(tokens.get(endpoint.settings) for _ in range(20))) == ["t1"] * 20
    expected = {"grant_type": "client_credentials", "client_id": "relay", "client_secret": SECRET, "scope": "mail"}
    assert endpoint.forms == [expected]


async def test_a_token_is_renewed_ahead_and_the_old_one_bridges_an_outage(endpoint: Endpoint) -> None:
    clock = Clock()
    tokens = AccessTokens(clock)
    assert await tokens.get(endpoint.settings) == "t1"
    clock.now += 3000
    endpoint.status = 503
    assert await tokens.get(endpoint.settings) == "t1"
    assert await tokens.get(endpoint.settings) == "t1"
    assert len(endpoint.forms) == 2
    clock.now += 700
    with pytest.raises(TokenFault, match="the token endpoint answers 503"):
        await tokens.get(endpoint.settings)
    endpoint.status = 200
    clock.now += RETRY_S
    assert await tokens.get(endpoint.settings) == "t4"


async def test_a_new_refresh_token_survives_a_restart_until_the_operator_gives_another(
    endpoint: Endpoint, tmp_path: Path
) -> None:
    file, folder = tmp_path / "refresh", tmp_path / "oauth"
    file.write_text("r1\n")
    settings = structs.replace(endpoint.settings, refresh_token_file=file, client_secret_file=None)
    endpoint.answer = {"refresh_token": "r2", "expires_in": "3600"}
    assert await AccessTokens(folder=folder).get(settings) == "t1"
    assert "client_secret" not in endpoint.forms[0]
    assert (file.read_text(), (folder / "m365").stat().st_mode & 0o777) == ("r1\n", 0o600)
    await AccessTokens(folder=folder).get(settings)
    file.write_text(" granted-again \n")
    await AccessTokens(folder=folder).get(settings)
    assert [form["refresh_token"] for form in endpoint.forms] == ["r1", "r2", "granted-again"]


async def test_a_refresh_token_is_kept_although_the_disk_fails_and_the_attempt_is_cancelled(
    endpoint: Endpoint, tmp_path: Path
) -> None:
    (tmp_path / "refresh").write_text("r1\n")
    settings = structs.replace(endpoint.settings, refresh_token_file=tmp_path / "refresh")
    endpoint.answer = {"refresh_token": "r2"}
    tokens = AccessTokens(folder=tmp_path / "refresh" / "below-a-file")
    attempt = asyncio.create_task(tokens.get(settings))
    await asyncio.sleep(0)
    attempt.cancel()
    await tokens.get(settings, refused=await tokens.get(settings))
    assert [form["refresh_token"] for form in endpoint.forms] == ["r1", "r2"]


async def test_a_failed_token_request_is_a_refused_login_without_a_session(endpoint: Endpoint) -> None:
    endpoint.status, endpoint.headers = 401, {"Retry-After": "600"}
    clock = Clock()
    tokens = AccessTokens(clock)
    client = build_client(hostname="a.test", connect_timeout_s=5, attempt_timeout_s=5, tokens=tokens)
    async with smtp_server() as server:
        target = DeliveryTarget(Hop.parse("host:m365"), "127.0.0.1", server.port, user="a", oauth=endpoint.settings)
        first = await send_and_wait(client, target, job())
        clock.now += 599
        second = await client.probe(target)
        assert (first.kind, first.retry_after_s) == (OutcomeKind.LOGIN_REFUSED, 600)
        assert (second.kind, second.retry_after_s) == (OutcomeKind.LOGIN_REFUSED, 1)
        assert (server.seen.connections, len(endpoint.forms)) == (0, 1)


async def test_an_outage_of_the_token_endpoint_is_not_a_refused_login(endpoint: Endpoint) -> None:
    endpoint.status, endpoint.headers = 503, {"Retry-After": "30"}
    client = build_client(hostname="a.test", connect_timeout_s=5, attempt_timeout_s=5, tokens=AccessTokens(Clock()))
    async with smtp_server() as server:
        target = DeliveryTarget(Hop.parse("host:m365"), "127.0.0.1", server.port, user="a", oauth=endpoint.settings)
        result = await send_and_wait(client, target, job())
    assert (result.kind, result.retry_after_s) == (OutcomeKind.CONNECT_FAILED, 30)


async def test_a_reload_ends_the_pause_and_uses_the_new_secret(endpoint: Endpoint, tmp_path: Path) -> None:
    endpoint.status, endpoint.headers = 401, {"Retry-After": "600"}
    tokens = AccessTokens(Clock())
    with pytest.raises(TokenFault):
        await tokens.get(endpoint.settings)
    endpoint.status = 200
    (tmp_path / "secret").write_text("renewed\n")
    tokens.configure([endpoint.settings])
    assert await tokens.get(endpoint.settings) == "t2"
    assert endpoint.forms[1]["client_secret"] == "renewed"


@pytest.mark.slow
async def test_a_command_prints_the_token() -> None:
    good = OAuthSettings(name="command", command=(sys.executable, "-c", "print('abc')"))
    assert await AccessTokens().get(good) == "abc"
    bad = OAuthSettings(name="command", command=(sys.executable, "-c", "import sys; sys.exit('not logged in')"))
    with pytest.raises(TokenFault, match="ended with 1: not logged in"):
        await AccessTokens().get(bad)


@pytest.mark.slow
@pytest.mark.parametrize("ahead_s", [0.0, 0.6], ids=["right clocks", "the host's clock is ahead"])
async def test_tokens_that_expire_in_the_middle_of_a_burst_refuse_nothing(
    endpoint: Endpoint, tmp_path: Path, ahead_s: float
) -> None:
    """Every message has a connection of its own. The host takes a token for a second, minus what its clock is ahead."""
    endpoint.answer = {"expires_in": 1}
    certificate, key, _ = write_certificate(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)

    now = 0.0
    first_used_at: dict[str, float] = {}

    def is_valid(token: str) -> bool:
        return now + ahead_s < first_used_at.setdefault(token, now) + 1

    script = Script(keywords=("STARTTLS",), keywords_tls=("AUTH XOAUTH2",), context=context, token=is_valid)
    client = build_client(connect_timeout_s=5, attempt_timeout_s=5, idle_s=0, tokens=AccessTokens(lambda: now))
    async with smtp_server(script) as server:
        target = DeliveryTarget(Hop.parse("host:m365"), "127.0.0.1", server.port, "encrypted", user="relay@example.org")
        target = replace(target, oauth=endpoint.settings)
        while len(endpoint.forms) < 4:
            now += 0.3
            results = await asyncio.gather(*(send_and_wait(client, target, job()) for _ in range(5)))
            client.forget(target.hop)
            assert {result.kind for result in results} == {OutcomeKind.ACCEPTED}, results
    await client.close()


@pytest.mark.parametrize("mechanism", ["XOAUTH2", "OAUTHBEARER"])
async def test_a_revoked_token_is_replaced_once(endpoint: Endpoint, tmp_path: Path, mechanism: str) -> None:
    certificate, key, _ = write_certificate(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    good = {"t1"}
    keywords = ("PIPELINING", f"AUTH {mechanism}")
    script = Script(keywords=("STARTTLS",), keywords_tls=keywords, context=context, token=good.__contains__)
    client = build_client(connect_timeout_s=5, attempt_timeout_s=5, idle_s=0)
    async with smtp_server(script) as server:
        target = DeliveryTarget(Hop.parse("host:m365"), "127.0.0.1", server.port, "encrypted", user="relay@example.org")
        target = replace(target, oauth=endpoint.settings)
        assert (await send_and_wait(client, target, job())).kind is OutcomeKind.ACCEPTED
        good.clear()
        good.add("t2")
        client.forget(target.hop)
        assert (await send_and_wait(client, target, job())).kind is OutcomeKind.ACCEPTED
        good.clear()
        client.forget(target.hop)
        result = await send_and_wait(client, target, job())
        assert result.kind is not OutcomeKind.ACCEPTED
        assert "535" in result.reason
        assert len(endpoint.forms) == 3
        assert not any("t3" in str(part) for part in (result.reason, result.reply))
    await client.close()


@pytest.mark.parametrize(
    ("status", "error", "kind"),
    [
        (408, "", OutcomeKind.CONNECT_FAILED),
        (429, "", OutcomeKind.CONNECT_FAILED),
        (400, "temporarily_unavailable", OutcomeKind.CONNECT_FAILED),
        (400, "invalid_client", OutcomeKind.LOGIN_REFUSED),
    ],
)
async def test_a_busy_endpoint_has_not_refused_the_login(
    endpoint: Endpoint, status: int, error: str, kind: OutcomeKind
) -> None:
    endpoint.status, endpoint.answer = status, {"error": error}
    with pytest.raises(TokenFault) as caught:
        await AccessTokens(Clock()).get(endpoint.settings)
    assert caught.value.kind is kind
