"""Relays that are stopped, and a relay that is started a second time from a copy of its disk, as operators see them."""

import re
import shutil
import smtplib
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from smtp_edge.testing.ports import find_port
from smtp_edge.testing.process import ChildProcess
from smtp_edge.tools.demo.cluster import Cluster, HostPlan
from tests.support.processes.forked import run_command
from tests.support.processes.scene import admin_calls, cut_off, events, wait_members, wait_no_way, wait_until

WAIT_S = 30.0


@pytest.fixture
def cluster(folder: Path) -> Iterator[Cluster]:
    with Cluster(folder, hosts=(HostPlan("S"),)) as cluster:
        cluster.start()
        wait_members(cluster, admin_calls(cluster))
        yield cluster


def states(cluster: Cluster, at: str) -> dict[str, str]:
    """Name of a member -> its state."""
    answer = admin_calls(cluster).call(at, "ListNodes")
    return {node.name: node.state for node in answer.nodes} if answer is not None else {}


def waiting(cluster: Cluster, at: str, name: str) -> int:
    """Deliveries that a member has, or had when it was last heard."""
    answer = admin_calls(cluster).call(at, "ListNodes")
    found = [node for node in answer.nodes if node.name == name] if answer is not None else []
    return sum(item.count for node in found for item in node.waiting)


def ask(cluster: Cluster, at: str, *words: str) -> tuple[int, str]:
    """Exit code and output of a command."""
    done = run_command(*words, "--admin", cluster.relays[at].admin)
    return done.returncode, done.stdout


def test_a_stopped_relay_has_left_and_alarms_nobody(cluster: Cluster) -> None:
    cluster.relays["relay C"].server.stop()
    for name in ("relay A", "relay B"):
        wait_until(lambda name=name: states(cluster, name).get("relay-c") == "left", WAIT_S, f"{name} knows")
    code, text = ask(cluster, "relay A", "health")
    assert (code, text.split(" - ")[0]) == (0, "SMTPMESH OK"), text


def test_others_know_what_a_dead_relay_had_waiting_until_it_is_forgotten(folder: Path) -> None:
    with Cluster(folder, hosts=(HostPlan("S"),)) as cluster:
        for name in cluster.relays:
            cut_off(cluster, name)
        cluster.start()
        wait_members(cluster, admin_calls(cluster))
        wait_no_way(admin_calls(cluster), ["relay C"], 2)
        with smtplib.SMTP("127.0.0.1", cluster.relays["relay C"].ports["smtp"]) as client:
            for number in range(5):
                client.sendmail("a@example.org", [f"{number}@example.net"], "Subject: test\r\n\r\ntest\r\n")
        for name in ("relay A", "relay B"):
            wait_until(lambda name=name: waiting(cluster, name, "relay-c") == 5, WAIT_S, f"{name} knows of the mail")
        cluster.kill("relay C")
        for name in ("relay A", "relay B"):
            wait_until(lambda name=name: states(cluster, name).get("relay-c") == "unreachable", WAIT_S, f"{name} knows")
            assert waiting(cluster, name, "relay-c") == 5
        finding = "unreachable: relay-c (5 deliveries waited there)"
        wait_until(lambda: finding in ask(cluster, "relay A", "health")[1], WAIT_S, "the finding, after `JOINING_S`")
        code, _ = ask(cluster, "relay A", "node", "forget", "relay-c")
        assert code == 0
        for name in ("relay A", "relay B"):
            wait_until(lambda name=name: "relay-c" not in states(cluster, name), WAIT_S, f"{name} forgets it")
        assert "relay-c" not in ask(cluster, "relay B", "health")[1]


def test_a_copy_of_a_relay_is_refused_and_changes_no_session(cluster: Cluster, folder: Path) -> None:
    original = cluster.relays["relay C"]
    for relay in cluster.relays.values():  # a relay writes its log a moment after it reports a session
        wait_until(lambda log=relay.server.log: len(events(log, "gossip.session")) >= 2, WAIT_S, "sessions are logged")
    before = {name: len(events(relay.server.log, "gossip.session")) for name, relay in cluster.relays.items()}
    copy = folder / "copy"
    drafts = ".*.new"  # the running relay renames these, so they can vanish while the folder is copied
    shutil.copytree(original.folder, copy, ignore=shutil.ignore_patterns("*.sock", "*.log", drafts))
    text, taken = (copy / "node.toml").read_text(), set[int]()
    text = text.replace(str(original.folder), str(copy))
    for port in original.ports.values():
        text = re.sub(rf":{port}\b", f":{find_port(taken)}", text)
    (copy / "node.toml").write_text(text)
    command = [sys.executable, "-m", "smtp_edge.cli", "run", "--config", str(copy / "node.toml")]
    second = ChildProcess("copy", command, folder / "copy.log")
    second.spawn()
    try:
        wait_until(lambda: events(second.log, "gossip.duplicate_identity"), WAIT_S, "the copy says so")
        assert events(second.log, "gossip.session") == []
        after = {name: len(events(relay.server.log, "gossip.session")) for name, relay in cluster.relays.items()}
        assert after == before
        assert set(states(cluster, "relay A").values()) == {"this node", "up"}
        for name in ("relay A", "relay B"):
            wait_until(
                lambda name=name: "two machines use the key of relay-c" in ask(cluster, name, "health")[1],
                WAIT_S,
                f"the health of {name} names it",
            )
    finally:
        second.stop()
