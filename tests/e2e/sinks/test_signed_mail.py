"""A signed message passes every kind of sink and three relays, and its signatures still verify at the end.

client -> A ──mesh── B ──mesh── C -> keeper        as in `test_sinks_along_a_row`

authres -> milter (opendkim, which verifies) -> archive -> lists -> aliases -> dkim, which signs the copies of the list.
dkimpy and opendkim judge what arrives.
"""

import smtplib
import socket
import time
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa

from smtp_edge.features.builtin_sinks.dkim.sink import DKIM
from smtp_edge.features.builtin_sinks.lists.store import Store
from smtp_edge.features.builtin_sinks.milter.sink import Milter
from smtp_edge.sinks.testing import ask
from smtp_edge.testing.cluster import Relay
from smtp_edge.tools.demo.cluster import Cluster
from tests.e2e.support.dkim_verifiers import opendkim
from tests.e2e.support.relay_row import settle_in, visited
from tests.support.parts.dkimpy import is_signed
from tests.support.processes.namespaces import Row, call_inside, unavailable
from tests.support.processes.scene import admin_calls, wait_until
from tests.support.servers.keeper import Keeper
from tests.unit.smtp_edge.features.builtin_sinks.dkim_keys import record_of, write
from tests.unit.smtp_edge.features.builtin_sinks.lists.members import add_members

pytestmark = pytest.mark.peer("ip", "opendkim")

SINKS = """
[[sink]]
use = "authres"
priority = 100
with = {{ dns_servers = ["127.0.0.1:1"], timeout_s = 5 }}
[[sink]]
use = "milter"
priority = 200
with = {{ address = "unix:{folder}/filter.sock" }}
[[sink]]
use = "archive"
priority = 300
with = {{ recipient = "archive@vault.test" }}
[[sink]]
use = "aliases"
rule = "rcpt to=*@people.test"
with = {{ path = "{folder}/aliases" }}
[[sink]]
use = "dkim"
priority = 32767
with = {{ domain = "lists.test", selector = "mesh", key = "{folder}/lists/key.pem", mail = "originated" }}
[[sink]]
use = "lists"
rule = "rcpt to=*@lists.test"
[sink.with.lists."talk@lists.test"]
owners = ["owner@box.test"]
title = "Zürich"
posts = "anyone"
"""
MAIL = (
    b"From: Sue <sue@demo.test>\r\nTo: talk@lists.test\r\nSubject: =?utf-8?q?Gr=C3=BC=C3=9Fe?=\r\n"
    b"Message-ID: <1@demo.test>\r\nDate: Sat, 28 Feb 2026 12:00:00 +0000\r\nMIME-Version: 1.0\r\n"
    b"Content-Type: text/plain; charset=utf-8\r\nContent-Transfer-Encoding: 8bit\r\n\r\n"
) + "Grüße  \r\n.dot\r\n\r\n".encode()


def submit(relay: Relay, row: Row, mail: bytes) -> None:
    client = smtplib.SMTP()
    address = row.host("A"), relay.ports["smtp"]
    client.sock = call_inside(row.space("A"), lambda: socket.create_connection(address, 20))
    assert client.getreply()[0] == 220
    client.sendmail("sue@demo.test", ["talk@lists.test"], mail, ["BODY=8BITMIME"])
    client.quit()


async def test_signatures_verify_behind_a_list_an_alias_and_three_relays(folder: Path) -> None:
    if reason := unavailable():
        pytest.skip(reason)
    records = {}
    for name, domain in (("author", "demo.test"), ("lists", "lists.test")):
        (folder / name).mkdir()
        key = rsa.generate_private_key(65537, 2048)
        write(folder / name, key)
        records[f"mesh._domainkey.{domain}"] = record_of(key)
    (folder / "aliases").write_text("ann@people.test: ann@box.test\n")
    signed = (await ask(DKIM("demo.test", "mesh", str(folder / "author" / "key.pem")), MAIL)).content
    with opendkim(folder, records) as judge:
        kept = run(folder, signed)
        assert {recipient for message in kept for recipient in message} == {
            "ann@box.test",
            "bob@box.test",
            "archive@vault.test",
        }
        for message in kept:
            for recipient, content in message.items():
                count = 1 if recipient == "archive@vault.test" else 2
                assert content.count(b"DKIM-Signature: ") == count
                assert [is_signed(content, records, index) for index in range(count)] == [True] * count
                results = (await ask(Milter(judge.address), content)).content.partition(b"DKIM-Signature")[0]
                assert results.count(b"dkim=pass") == count, results


def run(folder: Path, signed: bytes) -> list[dict[str, bytes]]:
    """What the keeper got of the message, by recipient."""
    settings = SINKS.format(folder=folder)
    with Row("ABC") as row, call_inside(row.space("C"), Keeper) as keeper:
        cluster = Cluster(folder / "m", relays=(), hosts=(), external={"keeper": keeper.port}, settings=settings)
        with cluster:
            for letter in "ABC":
                settle_in(cluster, cluster.add_relay(letter), row, {"keeper": keeper.port})
            cluster.start()
            calls = admin_calls(cluster)
            wait_until(lambda: [calls.members(name) for name in cluster.relays] == [2, 3, 2], 30, "the row")
            relay = cluster.relays["relay A"]
            store = Store(relay.data_dir / "sinks" / "lists")
            add_members(store, "talk@lists.test", ["ann@people.test", "bob@box.test"], time.time())
            store.close()
            submit(relay, row, signed)
            wait_until(lambda: sum(len(kept.rcpts) for kept in keeper.messages) == 3, 60, "three copies")
            for kept in keeper.messages:
                assert visited(kept) == [b"relay-c", b"relay-b", b"relay-a"]
            return [dict.fromkeys(kept.recipients, kept.data) for kept in keeper.messages]
