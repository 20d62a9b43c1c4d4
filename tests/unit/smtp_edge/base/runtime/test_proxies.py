"""All HTTP clients follow one rule for proxies, and no failure shows a secret. Each secret here contains `MARK`."""

import asyncio
import re
from base64 import b64encode
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st
from yarl import URL

from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.base.runtime.http_client import ProxyFailed, _parse_proxy, use_proxy
from smtp_edge.base.runtime.outside_server import ServerOut, show_outages
from smtp_edge.cli import cli
from smtp_edge.config.checks.oauth import find_url_fault
from smtp_edge.config.settings import MtaStsSettings, OAuthSettings
from smtp_edge.core.send.connection.access_tokens import AccessTokens, TokenFault
from smtp_edge.core.send.connection.handshake import Handshake, HandshakeRefused
from smtp_edge.core.send.credential_files import CredentialFiles
from smtp_edge.core.send.tls.mta_sts import FetchFailed
from smtp_edge.core.send.tls.mta_sts_fetch import HttpsFetcher
from smtp_edge.features.builtin_sinks.webhook import Webhook, WebhookRequest
from tests.support.servers.names import Table, names

LOGIN = b64encode(b"ann:MARK/#@1").decode()
PROXY = "ann:MARK/#%401@127.0.0.1:{}"


@pytest.fixture(autouse=True)
def _no_exceptions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("no_proxy", "")


@asynccontextmanager
async def serve(answer: bytes) -> AsyncIterator[tuple[int, list[bytes]]]:
    """Yield the port and the requests of a server that gives one answer, with the request in place of `ECHO`."""
    requests: list[bytes] = []

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        requests.append(await reader.readuntil(b"\r\n\r\n"))
        length = re.search(rb"Content-Length: (\d+)", requests[-1])
        request = requests[-1] + await reader.readexactly(int(length[1]) if length else 0)
        writer.write(answer.replace(b"ECHO", b" ".join(request.split())))
        writer.close()

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        yield server.sockets[0].getsockname()[1], requests


async def ask_for_token(folder: Path, url: str = "https://far.test/token?key=MARK") -> str:
    (secret := folder / "secret").write_text("MARK+secret/1")
    settings = OAuthSettings(name="far", token_url=url, client_id="relay", client_secret_file=secret)
    with pytest.raises(TokenFault) as caught:
        await AccessTokens().get(settings)
    return str(caught.value)


async def fetch_policy(_folder: Path) -> str:
    async with names(Table({})) as resolver:
        with pytest.raises(FetchFailed) as caught:
            await HttpsFetcher(MtaStsSettings(), resolver, CredentialFiles()).fetch("far.test")
    return str(caught.value)


async def post(folder: Path, url: str = "https://far.test/in/MARK?k=MARK-2") -> str:
    async def body() -> AsyncIterator[bytes]:
        yield b"{}"

    (secret := folder / "secret").write_text("whsec_" + "MARK" * 8)
    await (sink := Webhook(url, str(secret), proxy=True)).start()
    try:
        return (await sink._post(WebhookRequest("key", "application/json", body))).text
    except ServerOut as error:
        return str(error)
    finally:
        await sink.stop()


@pytest.mark.parametrize(
    ("url", "is_used"),
    [
        ("https://far.test", True),
        ("https://notcorp.test", True),
        ("https://api.corp.test:8443", False),
        ("https://LocalHost", False),
        ("https://127.0.0.2", False),
        ("https://[::1]", False),
        ("http://far.test", False),
    ],
)
def test_only_https_to_other_machines_uses_the_proxy(monkeypatch: pytest.MonkeyPatch, url: str, is_used: bool) -> None:
    for name, value in {"https_proxy": "127.0.0.1:1", "http_proxy": "127.0.0.1:1", "no_proxy": "a, .corp.test"}.items():
        monkeypatch.setenv(name, value)
    with use_proxy(URL(url)) as proxy:
        assert bool(proxy) is is_used


@pytest.mark.parametrize("client", [ask_for_token, fetch_policy, post])
async def test_no_failure_of_the_proxy_shows_a_secret(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, client) -> None:
    show_outages(problems := Problems())
    said = []
    for answer in (
        b"HTTP/1.1 407 ECHO\r\n\r\n",
        b"HTTP/1.1 503 ECHO\r\n\r\n",
        b"HTTP/1.1 200 OK\r\n\r\n",
        b"ECHO",
        b"",
    ):
        async with serve(answer) as (port, requests):
            monkeypatch.setenv("https_proxy", PROXY.format(port))
            said.append(await client(tmp_path))
        assert requests[0].startswith(b"CONNECT ")
        assert f"Proxy-Authorization: Basic {LOGIN}\r\n".encode() in requests[0]
    for value in (PROXY, f"socks5://{PROXY}", f"http://{PROXY}x", "ann:MARK", "ann:MARK@", "ann:MARK@[::1"):
        monkeypatch.setenv("https_proxy", value.format(port))
        said.append(await client(tmp_path))
    assert re.search(r"the proxy at 127.0.0.1:\d+ answers 407$", said[0])
    assert "cannot be reached" in said[5]
    assert all("https_proxy must have the form" in text for text in said[6:])
    assert "https_proxy" in problems.current()[0].text
    assert [text for text in said if "MARK" in text or LOGIN in text] == []


@pytest.mark.slow
@given(st.lists(st.text(max_size=3) | st.sampled_from(["http", "://", "@", ":", "[", "]", "%", "/", "1"])).map("".join))
def test_any_value_is_a_proxy_without_a_login_or_is_refused(value: str) -> None:
    try:
        proxy, _ = _parse_proxy(value)
    except ProxyFailed:
        return
    assert (proxy.user, proxy.password, proxy.scheme[:4]) == (None, None, "http")


async def test_an_endpoint_that_quotes_the_request_shows_no_secret(tmp_path: Path) -> None:
    async with serve(b'HTTP/1.1 404 No\r\n\r\n{"error": "ECHO"}') as (port, _):
        assert "POST *** HTTP" in await post(tmp_path, f"http://127.0.0.1:{port}/in/MARK?k=MARK-2")
        assert "MARK" not in await ask_for_token(tmp_path, f"http://127.0.0.1:{port}/token?key=MARK")


@pytest.mark.parametrize("url", ["https://a:MARK@[far.test", "https://a:MARK/x@far.test", "https://far test/?MARK"])
def test_a_faulty_token_url_is_refused_and_not_shown(url: str) -> None:
    assert find_url_fault(url) == "is not a URL; it must have the form https://host/path"


@pytest.mark.parametrize("mechanism", ["PLAIN", "LOGIN", "OAUTHBEARER"])
async def test_a_smart_host_that_quotes_the_login_shows_no_secret(mechanism: str) -> None:
    async def talk(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"220 host\r\n")
        await reader.readline()
        writer.write(f"250-host\r\n250 AUTH {mechanism}\r\n".encode())
        for _ in range(2 if mechanism == "LOGIN" else 0):
            await reader.readline()
            writer.write(b"334 \r\n")
        writer.write(b"535 MARK-1 is wrong: " + (await reader.readline()).split()[-1] + b"\r\n")
        writer.close()

    async with await asyncio.start_server(talk, "127.0.0.1", 0) as server:
        host, port = server.sockets[0].getsockname()
        await (client := Handshake(hostname=host, port=port, start_tls=False)).open()
        await client.say_hello("relay.test", lmtp=False)
        by_token = mechanism == "OAUTHBEARER"
        with pytest.raises(HandshakeRefused, match=r"535 \*\*\* is wrong: \*\*\*$"):
            await (
                client.log_in_by_token("ann", "MARK-1", (host, port)) if by_token else client.log_in("ann", "MARK-1")
            )
        client.close()


@pytest.mark.parametrize("options", [[], ["--json"]])
def test_a_login_in_a_faulty_setting_is_not_shown(tmp_path: Path, options: list[str]) -> None:
    (config := tmp_path / "node.toml").write_text('[[smart_host]]\nname = "out"\nhost = "smtp://ann:MARK@a.test"\n')
    output = CliRunner().invoke(cli, ["check-config", "--config", str(config), *options]).output
    assert "smtp://ann:***@a.test" in output
    assert "MARK" not in output
