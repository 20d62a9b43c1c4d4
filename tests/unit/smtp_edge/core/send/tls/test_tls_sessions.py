"""TLS sessions are resumed, but never in place of a check that a full handshake would fail."""

import asyncio
import ssl
from dataclasses import replace

import pytest
import uvloop

from router.decision import Hop
from smtp_edge.core.send.attempt import DeliveryTarget
from smtp_edge.core.send.connection.connector import ConnectFailed, ServerAddress
from smtp_edge.core.send.tls import sessions as tls_sessions
from smtp_edge.core.send.tls.policy import CLEAR, Level, TlsDemand
from smtp_edge.core.send.tls.sessions import LIFETIME_S, TlsEndpoint, TlsSessions
from tests.support.parts.clients import build_connector
from tests.support.parts.listening import open_listener
from tests.support.servers.certificates import issue, server_context, tlsa
from tests.unit.smtp_edge.core.send.servers import Script, smtp_server

AUTHORITY = issue("authority", ca=True)
SERVER = issue("mx.test", AUTHORITY, names=("mx.test",))


@pytest.fixture
def verified(tmp_path):
    (tmp_path / "ca.pem").write_bytes(AUTHORITY.pem)
    return TlsDemand(Level.VERIFIED, "mx.test", ca=tmp_path / "ca.pem")


@pytest.fixture
async def server(tmp_path):
    context = server_context(SERVER.write(tmp_path / "server.pem", AUTHORITY))
    async with smtp_server(Script(keywords=("STARTTLS",), context=context)) as made:
        yield made


@pytest.fixture
def shake_hands():
    """Opens and closes a connection; its TLS object."""
    connector = build_connector(connect_timeout_s=30)

    async def run(port, *demands, tls="starttls"):
        target = DeliveryTarget(Hop.parse("host:mx"), "mx.test", port, tls=tls)
        connection = await connector.open(target, ServerAddress(demands[0].host, "127.0.0.1", demands))
        found = connection.stream.info("ssl_object")
        connection.close()
        return found

    return run


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("tls", ["starttls", "implicit"])
def test_the_client_resumes_and_a_listener_lets_it(tmp_path, shake_hands, verified, tls, run):
    async def thrice():
        file = SERVER.write(tmp_path / "server.pem")
        async with open_listener(tmp_path, tls=tls, certificate=file, key=file) as listener:
            return [(await shake_hands(listener.port, verified, tls=tls)).session_reused for _ in range(3)]

    assert run(thrice()) == [False, True, True]


@pytest.mark.parametrize("change", [{"host": "other.test"}, {"names": ("other.test",)}, {"ca": None}])
async def test_a_session_does_not_satisfy_another_demand(server, shake_hands, verified, change):
    await shake_hands(server.port, verified)
    with pytest.raises(ConnectFailed, match="certificate"):
        await shake_hands(server.port, replace(verified, **change))


async def test_dane_sees_the_chain_each_time(server, shake_hands):
    dane = TlsDemand(Level.DANE, "mx.test", ("mx.test",), tlsa=(tlsa(AUTHORITY, 2),))
    assert [(await shake_hands(server.port, dane)).session_reused for _ in range(2)] == [False, False]


async def test_a_failed_resumption_does_not_send_mail_in_the_clear(server, shake_hands):
    demands = TlsDemand(Level.OPPORTUNISTIC, "mx.test"), CLEAR
    alerts = [None, ssl.ALERT_DESCRIPTION_HANDSHAKE_FAILURE, None]
    server.script.context.sni_callback = lambda *_: alerts.pop(0)
    await shake_hands(server.port, *demands)
    assert (await shake_hands(server.port, *demands)).session_reused is False
    assert server.seen.connections == 3


async def test_resuming_does_not_prolong_a_session(server, shake_hands, verified):
    sessions, endpoint = TlsSessions(), TlsEndpoint("127.0.0.1", 25, verified)
    for now in (0, LIFETIME_S - 2):
        sessions.keep(endpoint, await shake_hands(server.port, verified), now)
    assert sessions.find(endpoint, LIFETIME_S - 1) is not None
    assert sessions.find(endpoint, LIFETIME_S) is None


async def test_the_least_recently_used_session_is_evicted(server, shake_hands, verified, monkeypatch):
    monkeypatch.setattr(tls_sessions, "SESSIONS_MAX", 2)
    sessions, tls = TlsSessions(), await shake_hands(server.port, verified)
    for port in (1, 2, 1, 3):
        sessions.keep(TlsEndpoint("127.0.0.1", port, verified), tls, 0)
    assert [port for port in (1, 2, 3) if sessions.find(TlsEndpoint("127.0.0.1", port, verified), 0)] == [1, 3]
