"""Every TLS client, also within a library, accepts a home-made authority and refuses a wrong certificate."""

import asyncio
import contextlib
import re
import socket
import ssl
import threading
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from smtp_edge.base.tables.cf_file import CfFile
from smtp_edge.base.tables.ldap import Directory
from smtp_edge.base.tables.mysql import Mysql
from smtp_edge.config.settings import OutboundSettings
from smtp_edge.core.send.connection.access_tokens import _post_form
from smtp_edge.core.send.credential_files import CredentialFiles
from smtp_edge.core.send.tls.contexts import TlsContexts, judge_session
from smtp_edge.core.send.tls.policy import Level, TlsDemand
from smtp_edge.features.builtin_sinks.mtahooks import MTAHooks
from smtp_edge.features.builtin_sinks.webhook import Webhook
from smtp_edge.features.canary.mailbox import Mailbox
from smtp_edge.features.notify import apprise_call
from smtp_edge.sinks.testing import ask
from tests.repository.monitoring_files import ROOT
from tests.support.servers.certificates import Pair, issue, server_context
from tests.waiting import LIMIT_S

pytestmark = pytest.mark.slow

AUTHORITY = issue("home-made", ca=True, key_usage=False)  # Python's default demands a key usage
NOTICE = {"title": "a", "body": "b", "kind": "warning"}
MYSQL_GREETING = b"\x0a8.0\0" + bytes(13) + b"\xff\xff" + bytes(16)
"""The protocol and version, an id and a salt, and capabilities that include TLS."""
Client = Callable[[str, int, Path], Awaitable[object]]


async def use_smart_host(host: str, port: int, ca: Path | None) -> None:
    demand = TlsDemand(Level.VERIFIED, host, ca=ca)
    context = TlsContexts(None, OutboundSettings(), CredentialFiles()).get(demand)
    _, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context, server_hostname=host)
    with contextlib.closing(writer):
        judge_session(writer.get_extra_info("ssl_object"), demand)
        writer.write(b"EHLO")


async def use_webhook(host: str, port: int, ca: Path) -> None:
    ca.with_name("secret").write_text("whsec_" + "a" * 32)
    sink = Webhook(f"https://{host}:{port}", str(ca.with_name("secret")), ca_file=str(ca))
    await sink.start()
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(sink.stop)
        await sink._session.post(f"https://{host}:{port}", ssl=sink._tls.value)


def use_imap(host: str, port: int, ca: Path) -> None:
    settings: Any = SimpleNamespace(imap=f"imaps://{host}:{port}")
    Mailbox(settings, (), partial(CredentialFiles().create_context, ca))._log_in("secret")


def use_ldap(host: str, port: int, ca: Path) -> None:
    lines = f"server_host = ldaps://{host}:{port}\ntls_require_cert = yes\ntls_ca_cert_file = {ca}\n"
    Directory(CfFile(f"{lines}bind_dn = cn=a\nbind_pw = b\n")).connect(0)


def use_mysql(host: str, port: int, ca: Path) -> None:
    lines = f"hosts = {host}:{port}\ntls_verify_cert = yes\ntls_CAfile = {ca}\noption_group =\n"
    Mysql(CfFile(f"{lines}user = a\ndbname = b\nquery = SELECT 1\n")).connect(0)


def notify(url: str) -> Client:
    return lambda host, port, _: asyncio.to_thread(apprise_call.send, url.format(f"{host}:{port}"), NOTICE)


CLIENTS: dict[str, Client] = {
    "contexts.py": use_smart_host,
    "access_tokens.py": lambda host, port, _: _post_form(f"https://{host}:{port}", {}),
    "mtahooks.py": lambda host, port, ca: ask(MTAHooks(f"https://{host}:{port}", ca_file=str(ca)), b"\r\n"),
    "webhook.py": use_webhook,
    "mailbox.py": partial(asyncio.to_thread, use_imap),
    "ldap.py": partial(asyncio.to_thread, use_ldap),
    "mysql.py": partial(asyncio.to_thread, use_mysql),
    "apprise_call.py": notify("jsons://{}"),
    "apprise_call.py by mail": notify("mailtos://{}?mode=ssl&from=a@example.org&to=b@example.org"),
}
GREETINGS = {"mailbox.py": b"* OK\r\n", "apprise_call.py by mail": b"220 a\r\n"}
LIKE_OTHERS = {
    *("transport.py", "mta_sts_fetch.py", "calls.py"),  # pass such a context to aiohttp or asyncio
    *("submit.py", "kubernetes.py"),  # pass it to aiosmtplib and http.client
    *("tls_context.py", "credential_files.py", "preflight.py", "reader.py"),  # connect to nothing
}
CERTIFICATES = {
    "right": (issue("a", AUTHORITY, names=("mail.test",)), True),
    "common name": (issue("mail.test", AUTHORITY), True),
    "other name": (issue("mail.test", AUTHORITY, names=("other.test",)), False),
    "person": (issue("mail.test", AUTHORITY, mailboxes=("eve@mail.test",)), False),
    "other authority": (issue("a", issue("home-made", ca=True), names=("mail.test",)), False),
}


@pytest.fixture
def ca(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The file of the authority, which the system trusts too. Every name leads to loopback."""
    (tmp_path / "ca.pem").write_bytes(AUTHORITY.pem)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    monkeypatch.setenv("no_proxy", "*")
    for name in ("REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE"):
        monkeypatch.delenv(name, raising=False)
    look_up = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda _, *rest, **named: look_up("127.0.0.1", *rest, **named))
    return tmp_path / "ca.pem"


@contextlib.contextmanager
def serving(context: ssl.SSLContext, client: str, heard: list[bytes]) -> Iterator[int]:
    """Serve one connection, and record the first bytes that come under TLS. Yield the port."""

    def serve() -> None:
        with contextlib.suppress(OSError), listener.accept()[0] as plain, listener:
            listener.close()
            plain.settimeout(LIMIT_S)
            if client == "mysql.py":
                plain.sendall(len(MYSQL_GREETING).to_bytes(4, "little") + MYSQL_GREETING)
                plain.recv(36, socket.MSG_WAITALL)
            with context.wrap_socket(plain, server_side=True) as tls:
                tls.sendall(GREETINGS.get(client, b""))
                heard.append(tls.recv(1))

    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(LIMIT_S)
        thread = threading.Thread(target=serve)
        port = listener.getsockname()[1]
        thread.start()
        yield port
        thread.join()


async def is_trusted(client: str, use: Callable[[int], Awaitable[object]], pair: Pair, folder: Path) -> bool:
    """Return True if a client says anything to a server with this certificate."""
    heard: list[bytes] = []
    with serving(server_context(pair.write(folder / "server.pem")), client, heard) as port:
        with contextlib.suppress(Exception):  # the server never answers
            await use(port)
        await asyncio.sleep(0)  # a transport closes its socket in the next turn
    return any(heard)


@pytest.mark.parametrize(
    ("certificate", "host"), [*((name, "mail.test") for name in CERTIFICATES), ("right", "mail.test.")]
)
@pytest.mark.parametrize("client", CLIENTS)
async def test_all_clients_have_the_same_rules(ca: Path, client: str, certificate: str, host: str) -> None:
    pair, is_valid = CERTIFICATES[certificate]
    assert await is_trusted(client, lambda port: CLIENTS[client](host, port, ca), pair, ca.parent) is is_valid


@pytest.mark.parametrize(
    ("pair", "host", "has_ca", "is_valid"),
    [
        (CERTIFICATES["common name"][0], "mail.test", False, False),
        (issue("127.0.0.1", AUTHORITY), "127.0.0.1", False, False),
        (issue("127.0.0.1", AUTHORITY), "127.0.0.1", True, True),
        (issue("127.0.0.2", AUTHORITY), "127.0.0.1", True, False),
        (issue("a", AUTHORITY, addresses=("::1",)), "::1", True, True),
        (issue("127.0.0.1", AUTHORITY, mailboxes=("eve@mail.test",)), "127.0.0.1", True, False),
    ],
)
async def test_a_smart_host_may_have_only_a_common_name_with_tls_ca(
    ca: Path, pair: Pair, host: str, has_ca: bool, is_valid: bool
) -> None:
    use = partial(use_smart_host, host, ca=ca if has_ca else None)
    assert await is_trusted("contexts.py", use, pair, ca.parent) is is_valid


@pytest.mark.filterwarnings("ignore::urllib3.exceptions.InsecureRequestWarning")
async def test_a_notice_with_verify_off_accepts_any_certificate(ca: Path) -> None:
    use = partial(notify("jsons://{}?verify=no"), "mail.test")
    assert await is_trusted("", lambda port: use(port, ca), CERTIFICATES["other authority"][0], ca.parent)


def test_no_client_is_left_out() -> None:
    makes_context = re.compile(r"\bcreate_(client_)?context\b")
    modules = {file.name for file in (ROOT / "smtp_edge").rglob("*.py") if makes_context.search(file.read_text())}
    assert modules == {name.split()[0] for name in CLIENTS} | LIKE_OTHERS
