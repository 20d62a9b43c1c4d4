"""A cluster that runs the sinks of `mesh_sinks.py`, and the moments at which tests kill its relay A."""

import os
import signal
import smtplib
from collections import Counter
from pathlib import Path

import pytest

from smtp_edge.testing.admin_calls import AdminCalls
from smtp_edge.tools.demo.cluster import Cluster
from tests.support.processes.scene import wait_empty, wait_until
from tests.support.servers.keeper import Keeper

SINKS = """\
[[sink]]
use = "tests.e2e.support.mesh_sinks:Scans"
with = {{ folder = "{folder}" }}
[[sink]]
use = "tests.e2e.support.mesh_sinks:Expands"
rule = "rcpt to=*@demo.test"
with = {{ folder = "{folder}" }}
"""
MEMBERS = {f"member{number}@members.test" for number in range(3)}


class Scene:
    def __init__(self, cluster: Cluster, keeper: Keeper, calls: AdminCalls, notes: Path) -> None:
        self.cluster, self.keeper, self.calls, self.notes = cluster, keeper, calls, notes

    def client(self) -> smtplib.SMTP:
        """Connect to relay A."""
        return smtplib.SMTP(*self.cluster.relays["relay A"].smtp, timeout=20)

    def submit(self, subject: str) -> None:
        with self.client() as client:
            client.sendmail("sue@demo.test", ["all@demo.test"], f"Subject: {subject}\r\n\r\nhello\r\n")

    def gate(self, what: str) -> Path:
        path = self.notes / f"{what}.gate"
        path.touch()
        return path

    def noted(self, what: str, subject: str) -> list[str]:
        """Return the nodes that called the sink for this message."""
        path = self.notes / f"{what}.notes"
        lines = path.read_text().splitlines() if path.exists() else []
        return [line.split()[0] for line in lines if line.endswith(f" {subject}")]

    def reached(self, subject: str) -> Counter[str]:
        kept = self.keeper.named(f"Subject: {subject}\r\n".encode())
        return Counter(address for message in kept for address in message.recipients)

    def restart_a(self) -> None:
        self.cluster.restart("relay A")

    def hold_others(self, held: bool) -> None:
        for name in ("relay B", "relay C"):
            process = self.cluster.relays[name].server.process
            assert process is not None
            os.kill(process.pid, signal.SIGSTOP if held else signal.SIGCONT)

    def check(self, subject: str) -> None:
        """Check that each member has one copy of the message, which only relay A has marked."""
        wait_until(lambda: set(self.reached(subject)) == MEMBERS, 60, f"{subject} at all members")
        wait_empty(self.calls, self.cluster.relays)
        assert set(self.reached(subject).values()) == {1}
        for message in self.keeper.named(f"Subject: {subject}\r\n".encode()):
            assert message.sender == "all-bounces@demo.test"
            assert message.data.count(b"X-Scanned: by relay-a.demo.test\r\n") == 1
            assert message.data.count(b"X-Expanded: by relay-a.demo.test\r\n") == 1
            assert message.data.count(b"X-Scanned") == message.data.count(b"X-Expanded") == 1
        assert set(self.noted("scan", subject) + self.noted("expand", subject)) == {"relay-a.demo.test"}


def kill_at_the_scan(scene: Scene) -> None:
    """Kill relay A before its 250. The client still has the message, and sends it again."""
    gate = scene.gate("scan")
    kill_while_scanning(scene)
    gate.unlink()
    scene.restart_a()
    assert not scene.reached("scanning")
    scene.submit("scanning")
    scene.check("scanning")


def kill_at_the_question(scene: Scene) -> None:
    """Kill relay A after its 250, while its sink expands the list."""
    gate = scene.gate("expand")
    scene.submit("expanding")
    wait_until(lambda: scene.noted("expand", "expanding"), 20, "the question")
    scene.cluster.kill("relay A")
    gate.unlink()
    scene.restart_a()
    scene.check("expanding")


def kill_while_scanning(scene: Scene) -> None:
    """Kill A before it answers: the client still has the message."""
    with scene.client() as client:
        client.ehlo()
        client.mail("sue@demo.test")
        client.rcpt("all@demo.test")
        client.putcmd("DATA")
        client.getreply()
        client.send(b"Subject: scanning\r\n\r\nhello\r\n.\r\n")
        wait_until(lambda: scene.noted("scan", "scanning"), 20, "the scan")
        scene.cluster.kill("relay A")
        with pytest.raises(smtplib.SMTPServerDisconnected):
            client.getreply()
        client.close()


def expanded(scene: Scene) -> bool:
    """Return True if the queue of relay A has the members' delivery and no other."""
    answer = scene.calls.call("relay A", "GetQueue", limit=1)
    return answer is not None and [item.class_id for item in answer.classes if item.count] == ["default"]
