"""A relay is cut off from the others, but neither from its clients nor from its smart host: each message arrives once.

The keeper of its copies delivers its mail meanwhile. Long form only (`SMTPMESH_E2E_FULL=1`).
"""

import contextlib
import json
import smtplib
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from smtp_edge.testing.cluster import Relay
from smtp_edge.tools.demo.cluster import Cluster
from tests.long_form import FULL
from tests.support.processes.namespaces import Halves, call_inside, ip, unavailable
from tests.support.processes.operator_commands import smtpmesh
from tests.support.processes.scene import admin_calls, events, wait_members, wait_until

pytestmark = [pytest.mark.peer("ip"), pytest.mark.skipif(not FULL, reason="the long form only")]
MAIL = b"Subject: %d\r\nMessage-ID: <%d@demo.test>\r\n\r\nhello\r\n"
HOST_PORT = 2525
LIMIT_S = 60


@pytest.fixture
def net() -> Iterator[Halves]:
    """Relay A is alone in its half."""
    if reason := unavailable():
        pytest.skip(reason)
    with Halves("ABC") as made:
        yield made


def build(folder: Path, net: Halves) -> Cluster:
    """Each relay in a namespace of its own. The smart host has the same address in all of them."""
    cluster = Cluster(folder / "m", relays=(), hosts=(), external={"k": HOST_PORT}, settings="[queue]\ncopies = 2\n")
    for letter in "ABC":
        cluster.add_relay(letter)
    for relay in cluster.relays.values():
        text = relay.config.read_text().replace("127.0.0.0/8", "10.99.0.0/24")
        joined = ", ".join(f'"{net.host(other.name[-1])}:{other.ports["gossip"]}"' for other in cluster.relays.values())
        text = "\n".join(f"join = [{joined}]" if line.startswith("join") else line for line in text.splitlines())
        for port in relay.ports.values():
            text = text.replace(f'"127.0.0.1:{port}"', f'"{net.host(relay.name[-1])}:{port}"')
        relay.config.write_text(text + "\n")
        relay.server.command = [*net.inside(relay.name[-1]), *relay.server.command]
        ip("-n", net.inside(relay.name[-1])[-1], "link", "set", "lo", "up")
    return cluster


@contextlib.contextmanager
def smart_hosts(folder: Path, net: Halves) -> Iterator[list[Path]]:
    """One in each namespace; their ledgers."""
    ledgers, running = [folder / f"{member}.ledger" for member in net.members], list[subprocess.Popen[bytes]]()
    try:
        for member, ledger in zip(net.members, ledgers, strict=True):
            words = ["--ledger", str(ledger), "--port", str(HOST_PORT), "--rate", "0", "--workers", "4"]
            command = [*net.inside(member), sys.executable, "-m", "smtp_edge.tools.demo.smart_host", *words]
            running.append(subprocess.Popen([*command, "--ready-file", str(ledger.with_suffix(".ready"))]))
        yield ledgers
    finally:
        for process in running:
            process.kill()
            process.wait()


def count_arrived(ledgers: list[Path]) -> Counter[str]:
    """By Message-ID."""
    lines = (line for ledger in ledgers if ledger.exists() for line in ledger.read_text().splitlines())
    return Counter(json.loads(line)["id"] for line in lines)


def submit(net: Halves, relay: Relay, numbers: range) -> None:
    """Each is answered 250."""

    def send() -> None:
        with smtplib.SMTP(net.host(relay.name[-1]), relay.ports["smtp"], local_hostname="c.test", timeout=60) as client:
            for number in numbers:
                client.sendmail("s@demo.test", ["r@demo.test"], MAIL % (number, number))

    call_inside(net.inside(relay.name[-1])[-1], send)


def test_each_message_arrives_once(folder: Path, net: Halves) -> None:
    with build(folder, net) as cluster:
        cluster.start()
        wait_members(cluster, admin_calls(cluster))
        relay, *others = cluster.relays.values()
        submit(net, relay, range(30))
        net.part()
        wait_until(lambda: any(events(item.server.log, "copies.taken_over") for item in others), LIMIT_S, "a takeover")
        with smart_hosts(folder, net) as ledgers:
            wait_until(lambda: len(count_arrived(ledgers)) >= 30, LIMIT_S, "the keeper delivers the mail")
            submit(net, relay, range(30, 40))
            finding = "sends no older mail until other nodes"
            wait_until(lambda: finding in smtpmesh(relay, "health").stdout, LIMIT_S, "it notices that it is cut off")
            net.heal()
            wait_until(lambda: len(count_arrived(ledgers)) == 40, LIMIT_S, "all mail arrives")
            assert set(count_arrived(ledgers).values()) == {1}
