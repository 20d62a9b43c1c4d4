"""Three relays are the backup MX hosts of many domains, one for each arrangement of preferences; the primary is down.

Half of the domains list the relays by their host names, and the others by aliases that only the addresses reveal.
"""

import asyncio
import itertools
import smtplib
from collections.abc import Sequence
from pathlib import Path

import pytest

from smtp_edge.testing.cluster import Relay
from smtp_edge.testing.ports import find_port
from smtp_edge.tools.demo.cluster import Cluster
from tests.long_form import FULL
from tests.support.processes.scene import admin_calls, wait_members, wait_until
from tests.support.servers.keeper import Keeper
from tests.support.servers.names import Server, Table
from tests.unit.smtp_edge.core.send.servers import smtp_server

PRIMARY, ADDRESSES = "127.0.0.9", ("127.0.0.2", "127.0.0.3", "127.0.0.4")
DOWN_S = 120 if FULL else 0
ARRANGEMENTS = [ranks for ranks in itertools.product(range(3), repeat=3) if set(ranks) == set(range(max(ranks) + 1))]
"""The 13 ways to rank three relays, including those with equal preferences."""
SETTINGS = """
[[route]]
name = "backup"
domains = ["*.backup.test"]
via = ["mx"]
[dns]
servers = ["127.0.0.1:{dns_port}"]
[mx]
port = {port}
refuse_networks = []
[mta_sts]
enabled = false
"""
LISTENER = '[[listener]]\nname = "mx"\nlisten = "{address}:{port}"\nrelay_domains = ["*.backup.test"]\n'


def build_zone(relays: Sequence[Relay]) -> dict[str, Sequence[str]]:
    zone: dict[str, Sequence[str]] = {"primary.test A": [PRIMARY]}
    spellings = {"name": [relay.hostname for relay in relays], "alias": ["one.test", "two.test", "three.test"]}
    for kind, hosts in spellings.items():
        zone |= {f"{host} A": [address] for host, address in zip(hosts, ADDRESSES, strict=True)}
        for number, ranks in enumerate(ARRANGEMENTS):
            backups = [f"{20 + 10 * rank} {host}." for rank, host in zip(ranks, hosts, strict=True)]
            zone[f"{kind}{number}.backup.test MX"] = ["10 primary.test.", *backups]
    return zone


def submit(port: int, domains: Sequence[str]) -> list[str]:
    """Send a message for each domain to each relay, and return the recipients."""
    recipients = []
    for address in ADDRESSES:
        with smtplib.SMTP(address, port, "client.test", timeout=60) as client:
            for domain in domains:
                recipients.append(f"via-{address}@{domain}")
                client.sendmail("sender@demo.test", recipients[-1], b"Subject: waits\r\n\r\nhello\r\n")
    return recipients


@pytest.mark.release
async def test_mail_waits_for_the_primary_in_every_arrangement_of_preferences(folder: Path) -> None:
    table, port = Table({}), find_port(set())
    dns, _ = await asyncio.get_running_loop().create_datagram_endpoint(lambda: Server(table), ("127.0.0.1", 0))
    settings = SETTINGS.format(dns_port=dns.get_extra_info("sockname")[1], port=port)
    with Keeper() as bounces, Cluster(folder, hosts=(), external={"k": bounces.port}, settings=settings) as cluster:
        relays = list(cluster.relays.values())
        table.records = build_zone(relays)
        domains = [key.removesuffix(" MX") for key in table.records if key.endswith(" MX")]
        for relay, address in zip(relays, ADDRESSES, strict=True):
            relay.config.write_text(relay.config.read_text() + LISTENER.format(address=address, port=port))

        def read_logs() -> str:
            return "".join(relay.server.log.read_text() for relay in relays)

        cluster.start()
        wait_members(cluster, admin_calls(cluster))
        recipients = await asyncio.to_thread(submit, port, domains)
        await asyncio.to_thread(
            wait_until, lambda: read_logs().count("Connection refused") >= len(recipients), 90, "tries"
        )
        await asyncio.sleep(DOWN_S)
        async with smtp_server(host=PRIMARY, port=port) as primary:
            arrived = primary.seen.accepted
            await asyncio.to_thread(
                wait_until, lambda: len(arrived) + len(bounces.messages) >= len(recipients), 300, "mail"
            )
        assert (sorted(name for (name,) in arrived), bounces.messages) == (sorted(recipients), [])
        assert "message.returned" not in read_logs()
    dns.close()
