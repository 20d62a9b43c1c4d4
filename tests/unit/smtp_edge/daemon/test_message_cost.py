"""Bounds the work for a message that is stored, signed, counted for its sender and reported by an event.

The figures are counts, so no clock is involved. Timers only add work, and so the cheapest of several messages counts.
If a change has to raise a bound, run `bench production` before and after it.
"""

import asyncio
import faulthandler
import sqlite3
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path

import aiosmtplib
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from smtp_edge.config.load import load_configuration
from smtp_edge.config.workers import Worker
from smtp_edge.daemon.machine_node import MachineNode
from smtp_edge.setup.new_node.node_plan import NodePlan
from smtp_edge.setup.new_node.provision import create_node
from tests.waiting import until

BOUNDS = {"calls": 2000, "statements": 26, "commits": 3, "thread jobs": 1}
"""Commits store the message, its outcome with the event, and the event's outcome. The one job is the signature."""
HAND_OVERS = (ThreadPoolExecutor.submit.__code__, threading.Thread.start.__code__)
MESSAGE = (
    b"From: app@example.org\r\nTo: ann@example.net\r\nSubject: invoice\r\n\r\n" + b"A line of the invoice.\r\n" * 170
)
NODE = """
node = {{ name = "a", hostname = "a.example.org" }}
gossip = {{ listen = "127.0.0.1:0" }}
mesh = {{ listen = "127.0.0.1:0" }}
listener = [{{ name = "smtp", listen = "127.0.0.1:0", allow_networks = ["127.0.0.0/8"] }}]
smart_host = [{{ name = "hop", host = "127.0.0.1", port = {hop}, tls = "none" }}]
route = [{{ name = "default", domains = ["*"], via = ["hop"] }}]
sink = [{{ use = "dkim", with = {{ domain = "example.org", selector = "s", key = "{folder}/dkim.pem" }} }}]
dns = {{ check_dkim = false }}
sender_limit = [{{ by = "sender", limits = ["1000 recipients/day"] }}]
events = {{ url = "http://127.0.0.1:{endpoint}/", secret_file = "events.secret" }}
"""


class Peers:
    """A next hop and an endpoint for events, which count the signed messages and the events that they get."""

    signed = events = 0

    async def take_mail(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"220 hop\r\n")
        while line := await reader.readline():
            if line == b"DATA\r\n":
                writer.write(b"354 go on\r\n")
                self.signed += b"DKIM-Signature:" in await reader.readuntil(b"\r\n.\r\n")
            writer.write(b"250 ok\r\n")
        writer.close()

    async def take_events(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(65536):
            if data.endswith(b"}"):
                self.events += 1
                writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
        writer.close()


def write_node(folder: Path, **ports: int) -> Path:
    create_node(NodePlan(folder, "a", "test", "127.0.0.1"), at=datetime.now(UTC))
    key = Ed25519PrivateKey.generate().private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    for name, content in {"dkim.pem": key, "events.secret": b"whsec_" + b"A" * 44}.items():
        (folder / name).touch(0o600)
        (folder / name).write_bytes(content)
    (folder / "node.toml").write_text(NODE.format(folder=folder, **ports))
    return folder / "node.toml"


@pytest.mark.slow
async def test_the_work_for_a_stored_signed_counted_and_reported_message_is_bounded(
    tmp_path: Path, monkeypatch
) -> None:
    counts, costs, peers = Counter[str](), list[Counter[str]](), Peers()

    def count(frame, event: str, called) -> None:
        if event == "call" and frame.f_globals.get("__name__", "").startswith(("smtp_edge.", "router.")):
            counts["calls"] += 1
        elif event == "call" and frame.f_code in HAND_OVERS:
            counts["thread jobs"] += 1
        elif event == "c_call" and isinstance(called.__self__, sqlite3.Connection):
            counts["statements"] += 1

    monkeypatch.setattr(faulthandler, "enable", lambda _: None)
    monkeypatch.setattr(threading, "_profile_hook", count)
    async with (
        await asyncio.start_server(peers.take_mail, "127.0.0.1", 0) as hop,
        await asyncio.start_server(peers.take_events, "127.0.0.1", 0) as endpoint,
    ):
        ports = {"hop": hop.sockets[0].getsockname()[1], "endpoint": endpoint.sockets[0].getsockname()[1]}
        config = write_node(tmp_path / "a", **ports)
        running = MachineNode(load_configuration(config)[0], config, Worker())
        node, store = running.node, running.node.store
        await running.start(asyncio.Event())
        sys.setprofile(count)
        try:
            port = int(node.inbound.bound["smtp"].rpartition(":")[2])
            async with aiosmtplib.SMTP(hostname="127.0.0.1", port=port, local_hostname="app.example.org") as client:
                for number in range(1, 31):
                    counts.clear()
                    commits = store.commits_count
                    await client.sendmail("app@example.org", ["ann@example.net"], MESSAGE)
                    await until(lambda sent=number: peers.events == sent and not node.dispatcher._active)
                    costs.append(counts + Counter(commits=store.commits_count - commits))
        finally:
            sys.setprofile(None)
            await running.stop()
    assert peers.signed == 30
    least = {name: min(cost[name] for cost in costs) for name in BOUNDS}
    assert all(0 < least[name] <= bound for name, bound in BOUNDS.items()), least
