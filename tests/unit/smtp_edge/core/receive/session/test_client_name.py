"""A client that may not relay gets its confirmed host name, and the DNS can delay it only a little."""

import asyncio
import contextlib

import pytest

from smtp_edge.config.settings import DnsSettings
from smtp_edge.core.receive.listeners.listener import SharedListenerOptions
from smtp_edge.features.builtin_sinks.milter.macros import known_macros
from smtp_edge.sinks.api import Reject, Sink
from smtp_edge.sinks.engine.chain import ConfiguredSink, SinkChain
from tests.support.parts.listening import HOSTNAME, QUEUE, chain_of, open_listener
from tests.support.servers.names import SERVFAIL, SILENT, Server, Table
from tests.waiting import until

RECORDS = {
    "1.2.0.192.in-addr.arpa PTR": ["good.test."],
    "2.2.0.192.in-addr.arpa PTR": ["good.test."],
    "4.2.0.192.in-addr.arpa": SERVFAIL,
    "5.2.0.192.in-addr.arpa": SILENT,
    "good.test A": ["192.0.2.1"],
}


@contextlib.asynccontextmanager
async def open_gateway(folder, table, sinks=None, **dns):
    loop = asyncio.get_running_loop()
    server, _ = await loop.create_datagram_endpoint(lambda: Server(table), local_addr=("127.0.0.1", 0))
    shared = SharedListenerOptions(HOSTNAME, QUEUE, sinks=sinks)
    shared.name_lookups.configure(DnsSettings((f"127.0.0.1:{server.get_extra_info('sockname')[1]}",), 0.3, **dns))
    keys = {"allow_networks": ["192.0.2.9/32"], "proxy_networks": ["127.0.0.1/32"], "relay_domains": ["example.org"]}
    try:
        async with open_listener(folder, shared, **keys) as door:
            yield door
    finally:
        await shared.name_lookups.stop()
        server.close()


async def connect(door, address):
    client = await door.dial()
    client.write(f"PROXY TCP4 {address} 127.0.0.1 1234 25\r\n".encode())
    return await client.hello()


async def send(door, client):
    """Send a message, and return what a milter would be told of its client."""
    await client.say("MAIL FROM:<bob@example.net>")
    await client.say("RCPT TO:<ann@example.org>")
    assert (await client.send(b"Subject: x\r\n\r\nx\r\n")).startswith("250")
    message = door.acceptor.messages[-1]
    macros = known_macros(message.client, message.envelope, "", "", "")
    return "{client_name} {client_ptr} {client_resolve}".format_map(macros).strip()


@pytest.mark.parametrize(
    ("address", "told"),
    [
        ("192.0.2.1", "good.test good.test OK"),
        ("192.0.2.2", "unknown good.test FORGED"),
        ("192.0.2.3", "unknown unknown FAIL"),
        ("192.0.2.4", "unknown unknown TEMP"),
        ("192.0.2.5", "unknown unknown TEMP"),
    ],
)
async def test_the_address_behind_a_proxy_is_looked_up_and_never_refused(tmp_path, address, told):
    async with open_gateway(tmp_path, Table(RECORDS)) as door:
        assert await send(door, await connect(door, address)) == told
        assert await send(door, await connect(door, "192.0.2.1")) == "good.test good.test OK"


@pytest.mark.parametrize(("address", "is_on"), [("192.0.2.9", True), ("192.0.2.1", False)])
async def test_the_dns_is_not_asked_about_own_clients_or_if_the_key_is_off(tmp_path, address, is_on):
    table = Table(RECORDS)
    async with open_gateway(tmp_path, table, client_names=is_on) as door:
        assert await send(door, await connect(door, address)) == "unknown unknown"
    assert not table.asked


async def test_a_sink_knows_the_name_at_mail(tmp_path):
    class Echo(Sink):
        async def mail(self, client, envelope):
            return Reject(f"hello {client.name}")

    async with open_gateway(tmp_path, Table(RECORDS), SinkChain([ConfiguredSink("echo", Echo())])) as door:
        client = await connect(door, "192.0.2.1")
        assert (await client.say("MAIL FROM:<>")).endswith("hello good.test")


async def test_xclient_replaces_the_name_together_with_the_address(tmp_path):
    sinks = chain_of(tmp_path, {"use": "xclient", "with": {"networks": ["192.0.2.1/32"]}})
    async with open_gateway(tmp_path, Table(RECORDS), sinks) as door:
        client = await connect(door, "192.0.2.1")
        await send(door, client)
        for words, told in {"ADDR=192.0.2.3": "unknown unknown FAIL", "NAME=a.test": "a.test a.test OK"}.items():
            await client.say(f"XCLIENT {words}")
            await client.say("EHLO client.test")
            assert await send(door, client) == told


async def test_nobody_waits_for_a_resolver_that_is_down(tmp_path):
    table = Table({})
    table.find = lambda *_: SILENT
    async with open_gateway(tmp_path, table) as door:
        await send(door, await connect(door, "192.0.2.1"))
        await until(lambda: door.shared.name_lookups.is_resolver_out)
        lookup = door.shared.name_lookups.begin("192.0.2.2")
        assert await send(door, await connect(door, "192.0.2.2")) == "unknown unknown TEMP"
        assert not lookup.done()
