"""A backup of a data folder is restored: what the node had delivered since is known to its neighbours."""

import asyncio
import contextlib
import shutil
import smtplib
import socket
from collections import Counter
from pathlib import Path

from gossip.pki.identity import Identity
from gossip.transport.recall import recall
from smtp_edge.core.queue.sql.queue_memo import decode_memo
from smtp_edge.tools.demo.cluster import Cluster
from tests.support.processes.one_relay import send
from tests.support.processes.operator_commands import smtpmesh
from tests.support.processes.scene import admin_calls, wait_members, wait_no_way, wait_until
from tests.support.servers.keeper import Keeper

MAIL = b"Subject: %d\r\n\r\nhello\r\n"
SLOW = """
[[route]]
name = "slow"
domains = ["slow.test"]
via = ["slow"]

[[smart_host]]
name = "slow"
host = "127.0.0.1"
port = {port}
tls = "none"
"""
"""A host that is down until the test is nearly over."""


def test_a_restored_node_sends_only_what_still_waited(folder: Path) -> None:
    """Three messages are delivered after the backup, one waits all the time, one comes when the node is back."""
    with contextlib.ExitStack() as stack:
        keeper = stack.enter_context(Keeper())
        closed = stack.enter_context(socket.socket())
        closed.bind(("127.0.0.1", 0))  # and never listens
        port = closed.getsockname()[1]
        cluster = Cluster(
            folder,
            relays=("A", "B", "C"),
            hosts=(),
            external={"k": keeper.port},
            settings=SLOW.format(port=port),
        )
        stack.enter_context(cluster)
        relays = list(cluster.relays.values())
        texts = [relay.config.read_text() for relay in relays]
        for relay, text in zip(relays, texts, strict=True):
            relay.config.write_text(text.replace(f"port = {keeper.port}", f"port = {port}"))
        cluster.start()
        calls = admin_calls(cluster)
        wait_members(cluster, calls)
        wait_no_way(calls, ["relay A"], 2)
        node = relays[0]
        assert [send(node, MAIL % number)[0] for number in range(3)] == [250] * 3
        with smtplib.SMTP(*node.smtp, timeout=60) as client:
            client.sendmail("a@demo.test", ["b@slow.test"], MAIL % 3)
        wait_until(lambda: calls.waiting("relay A") == 4, 20, "all mail waits at the node")
        node.server.stop()
        shutil.copytree(node.data_dir, folder / "backup")

        for relay, text in zip(relays, texts, strict=True):
            relay.config.write_text(text)
            if relay is not node:
                assert smtpmesh(relay, "reload").returncode == 0
        node.server.spawn()
        wait_until(lambda: len(keeper.messages) == 3, 40, "what can be delivered is")
        wait_until(lambda: calls.waiting("relay A") == 1, 20, "the node knows it")
        wait_until(lambda: recall_waiting(cluster) == [1, 1], 20, "its neighbours, too")
        cluster.kill("relay A")
        shutil.rmtree(node.data_dir)
        shutil.copytree(folder / "backup", node.data_dir)
        cluster.restart("relay A")

        assert "3 deliveries had ended since, 1 still waited, 0 held" in smtpmesh(node, "queue").stdout
        assert send(node, MAIL % 4)[0] == 250
        text = node.config.read_text()
        node.config.write_text(text.replace(f"port = {port}", f"port = {keeper.port}"))
        assert smtpmesh(node, "reload").returncode == 0
        wait_until(lambda: len(keeper.messages) >= 5, 60, "the rest arrives")
        wait_until(lambda: calls.waiting("relay A") == 0, 20, "an empty queue")
        numbers = Counter(message.data.partition(b"Subject: ")[2][:1] for message in keeper.messages)
        assert numbers == {b"%d" % number: 1 for number in range(5)}


def recall_waiting(cluster: Cluster) -> list[int]:
    """How many messages wait at relay A, as the others would tell it."""
    node, *others = cluster.relays.values()
    identity = Identity.load(*(node.folder / name for name in ("ca.crt", "node.crt", "node.key")))
    answers = asyncio.run(recall(identity, [f"127.0.0.1:{other.ports['gossip']}" for other in others]))
    return [len(decode_memo(answer.body).waiting.messages) for answer in answers if answer.body]
