"""A relay proves who it is to a smart host: by a client certificate to Postfix, and by a password that is corrected."""

import asyncio
import ssl
from base64 import b64encode
from pathlib import Path

import pytest

from smtp_edge.testing.cluster import Relay
from smtp_edge.tools.demo.cluster import Cluster
from tests.support.processes.one_relay import send
from tests.support.processes.operator_commands import smtpmesh
from tests.support.processes.scene import wait_until
from tests.support.servers.certificates import issue
from tests.support.servers.keeper import Keeper
from tests.support.servers.postfix import Postfix, missing
from tests.unit.smtp_edge.core.send.servers import Script, smtp_server

MAIL = b"Subject: hello\r\n\r\nhello\r\n"
DEMANDS_CERTIFICATE = """\
smtpd_tls_security_level = encrypt
smtpd_tls_req_ccert = yes
smtpd_tls_CAfile = {ca}
smtpd_tls_received_header = yes
smtpd_relay_restrictions = permit_tls_all_clientcerts, reject
"""


def add_keys(relay: Relay, keys: str) -> None:
    """Add keys to the relay's only smart host."""
    text = relay.config.read_text().replace('tls = "none"\n', "")
    relay.config.write_text(text.replace("[[smart_host]]\n", f"[[smart_host]]\n{keys}\n"))


@pytest.mark.peer("postfix")
@pytest.mark.skipif(bool(missing()), reason=missing() or "postfix")
def test_postfix_that_demands_a_client_certificate_gets_the_waiting_mail_once_it_is_configured(folder: Path) -> None:
    authority, ca = issue("authority", ca=True), folder / "ca.pem"
    ca.write_bytes(authority.pem)
    pem = issue("localhost", authority, names=("localhost",)).write(folder / "postfix.pem")
    pair = issue("relay.example.org", authority, usage=None)
    key, certificate = pair.write(folder / "client.key"), folder / "client.crt"
    certificate.write_bytes(pair.pem)
    more = DEMANDS_CERTIFICATE.format(ca=ca)
    with (
        Keeper() as keeper,
        Postfix(folder / "exit", hostname="exit.postfix.test", relay_port=keeper.port, pem=pem, more=more) as postfix,
        Cluster(folder / "c", relays=("A",), hosts=(), external={"postfix": postfix.port}) as cluster,
    ):
        relay = cluster.relays["relay A"]
        relay.config.write_text(relay.config.read_text().replace('host = "127.0.0.1"', 'host = "localhost"'))
        add_keys(relay, f'tls = "starttls"\ntls_ca = "{ca}"')
        cluster.start()
        assert send(relay, MAIL)[0] == 250
        wait_until(lambda: "route.change" in relay.server.log.read_text(), 30, "Postfix refuses the session")
        assert keeper.messages == []

        add_keys(relay, f'certificate = "{certificate}"\nkey = "{pem}"')
        assert "is not the key of" in smtpmesh(relay, "reload").stderr
        relay.config.write_text(relay.config.read_text().replace(f'key = "{pem}"', f'key = "{key}"'))
        assert smtpmesh(relay, "reload").returncode == 0
        wait_until(lambda: len(keeper.messages) == 1, 60, "the message arrives")
        assert b'Client CN "relay.example.org", Issuer "authority" (verified OK)' in keeper.messages[0].data


async def test_a_reload_ends_the_pause_when_only_the_password_file_has_changed(folder: Path) -> None:
    script, password = Script(keywords=("AUTH PLAIN",), auth="535 5.7.8 wrong password"), folder / "password"
    password.write_text("wrong\n")
    settings = "[router]\nlogin_first_s = 3600\n"
    async with smtp_server(script) as server:
        with Cluster(folder / "c", relays=("A",), hosts=(), external={"k": server.port}, settings=settings) as cluster:
            relay = cluster.relays["relay A"]
            add_keys(relay, f'user = "sue"\npassword_file = "{password}"\npassword_without_tls = true')
            cluster.start()
            assert (await asyncio.to_thread(send, relay, MAIL))[0] == 250
            await asyncio.to_thread(wait_until, lambda: "wrong password" in relay.server.log.read_text(), 30, "535")
            password.write_text(" right\n")
            script.auth = "235 2.7.0 welcome"
            assert (await asyncio.to_thread(smtpmesh, relay, "reload")).returncode == 0
            await asyncio.to_thread(wait_until, lambda: bool(server.seen.bodies), 60, "the message arrives")
        assert server.seen.said("AUTH")[-1] == "AUTH PLAIN " + b64encode(b"\0sue\0 right").decode()


async def test_an_unverified_host_gets_no_login_until_the_line_from_health_is_written(folder: Path) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(issue("self-signed").write(folder / "host.pem"))
    (password := folder / "password").write_text("secret\n")
    async with smtp_server(Script(keywords=("STARTTLS", "AUTH PLAIN"), context=context)) as server:
        with Cluster(folder / "c", relays=("A",), hosts=(), external={"k": server.port}) as cluster:
            relay = cluster.relays["relay A"]
            # Linux takes this address for the machine itself, but it is not one of loopback.
            relay.config.write_text(relay.config.read_text().replace('host = "127.0.0.1"', 'host = "0.0.0.0"'))
            add_keys(relay, f'user = "sue"\npassword_file = "{password}"')
            cluster.start()
            assert (await asyncio.to_thread(send, relay, MAIL))[0] == 250
            line = 'tls = "encrypted"'
            await asyncio.to_thread(wait_until, lambda: line in smtpmesh(relay, "health").stdout, 60, "the advice")
            assert server.seen.said("AUTH") + server.seen.said("MAIL") == []
            add_keys(relay, line)
            assert (await asyncio.to_thread(smtpmesh, relay, "reload")).returncode == 0
            await asyncio.to_thread(wait_until, lambda: bool(server.seen.bodies), 60, "the message arrives")
