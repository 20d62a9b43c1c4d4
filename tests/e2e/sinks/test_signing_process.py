"""A real node signs mail while its key changes and its signing process fails. OpenDKIM judges what arrives."""

import contextlib
import os
import signal
import smtplib
from concurrent.futures import ThreadPoolExecutor

import pytest
from cryptography.hazmat.primitives.asymmetric import ed25519, rsa

from smtp_edge.features.builtin_sinks.dkim.keys import SigningKey
from smtp_edge.features.builtin_sinks.milter.sink import Milter
from smtp_edge.sinks.testing import ask
from smtp_edge.tools.demo.cluster import Cluster
from tests.e2e.support.dkim_verifiers import opendkim
from tests.long_form import FULL
from tests.support.processes.account import descendants, is_alive
from tests.support.processes.scene import events, wait_until
from tests.support.servers.keeper import Keeper
from tests.unit.smtp_edge.features.builtin_sinks.dkim_keys import record_of, verifies, write
from tests.waiting import LIMIT_S

SETTINGS = """
[[sink]]
use = "dkim"
priority = 32767
on_failure = "accept"
timeout = "4s"
with = {{ domain = "demo.test", selector = "mesh", key = "{folder}/key.pem" }}
"""
CLIENTS = 4
MESSAGES_PER_KEY = 200 if FULL else 8


class SigningNode:
    def __init__(self, cluster, keeper):
        self.server = cluster.server("relay A")
        self._address = cluster.relays["relay A"].smtp
        self._keeper = keeper
        self._sent = 0

    def send(self, count):
        """Submit messages on several connections, and return them as the next hop has got them."""
        first = self._sent
        self._sent += count
        with ThreadPoolExecutor(CLIENTS) as clients:
            list(clients.map(self._submit, range(first, self._sent)))
        wait_until(lambda: len(self._keeper.messages) == self._sent, LIMIT_S, "all messages")
        return [kept.data for kept in self._keeper.messages[first:]]

    def send_until_signed_with(self, key):
        """Send mail until the node uses a new key, and return that mail."""
        first = self._sent
        tag = f"a={SigningKey(key).algorithm}".encode()
        wait_until(lambda: any(tag in mail and verifies(mail, key) for mail in self.send(1)), LIMIT_S, "the new key")
        return [kept.data for kept in self._keeper.messages[first:]]

    def list_children(self):
        return descendants(self.server.process.pid)[1:]

    def wait_for_child(self):
        wait_until(lambda: events(self.server.log, "dkim.process_started"), LIMIT_S, "a child")
        (child,) = self.list_children()
        return child

    def _submit(self, number):
        with smtplib.SMTP(*self._address, timeout=LIMIT_S) as client:
            client.sendmail("sue@demo.test", "ann@box.test", f"From: sue@demo.test\r\n\r\n{number}\r\n")


@contextlib.contextmanager
def signing_node(folder, key):
    write(folder, key)
    settings = SETTINGS.format(folder=folder)
    with (
        Keeper() as keeper,
        Cluster(folder / "c", relays=("A",), hosts=(), external={"keeper": keeper.port}, settings=settings) as cluster,
    ):
        cluster.start()
        yield SigningNode(cluster, keeper)


@pytest.mark.peer("opendkim")
async def test_opendkim_verifies_all_mail_across_changes_of_the_key(folder):
    keys = [rsa.generate_private_key(65537, bits) for bits in ((2048, 1024, 3072, 4096) if FULL else (2048, 1024))]
    keys.append(ed25519.Ed25519PrivateKey.generate())
    (folder / "new").mkdir()
    with signing_node(folder, keys[0]) as node:
        unverified = node.send(MESSAGES_PER_KEY)
        for key in keys[1:]:
            write(folder / "new", key).replace(folder / "key.pem")
            node.server.send_signal(signal.SIGHUP)
            unverified += node.send_until_signed_with(key)
            unverified += node.send(MESSAGES_PER_KEY)
    for number, key in enumerate(keys):
        (folder / str(number)).mkdir()
        with opendkim(folder / str(number), {"mesh._domainkey.demo.test": record_of(key)}) as judge:
            left = [mail for mail in unverified if b"dkim=pass" not in (await ask(Milter(judge.address), mail)).content]
        assert len(unverified) - len(left) >= MESSAGES_PER_KEY
        unverified = left
    assert not unverified


@pytest.mark.parametrize("end", ["stop", "kill"])
def test_the_child_ends_with_the_node_even_if_it_hangs(folder, end):
    key = rsa.generate_private_key(65537, 2048)
    with signing_node(folder, key) as node:
        assert not node.list_children()
        node.send(1)
        child = node.wait_for_child()
        os.kill(child, signal.SIGSTOP)
        getattr(node.server, end)()
        wait_until(lambda: not is_alive(child), LIMIT_S, "its end")


def test_no_mail_leaves_unsigned_while_the_child_hangs(folder):
    key = rsa.generate_private_key(65537, 2048)
    with signing_node(folder, key) as node:
        arrived = node.send(1)
        child = node.wait_for_child()
        os.kill(child, signal.SIGSTOP)
        arrived += node.send(20)
        assert all(verifies(mail, key) for mail in arrived)
        wait_until(lambda: events(node.server.log, "dkim.process_failed"), LIMIT_S, "the warning")
        assert not is_alive(child)
