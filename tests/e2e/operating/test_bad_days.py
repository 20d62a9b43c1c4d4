"""What an operator does every week: restarts, reloads, mistakes in files. Real processes; every message is counted."""

import contextlib
import json
import shutil
import smtplib
import socket
from collections import Counter
from pathlib import Path

from smtp_edge.testing.cluster import Relay
from smtp_edge.tools.demo.cluster import Cluster, HostPlan
from tests.closed_port import closed_port
from tests.support.processes.one_relay import send
from tests.support.processes.operator_commands import smtpmesh
from tests.support.processes.scene import admin_calls, events, wait_members, wait_no_way, wait_until
from tests.support.servers.keeper import Keeper

DESCRIPTORS = 400
"""That the system allows a process; more than a node needs for itself."""
MAIL = b"Subject: %d\r\n\r\nhello\r\n"


def test_a_restart_waits_for_hosts_that_answer_late(folder: Path) -> None:
    """A host that has the message and has not answered yet: cut off now, it would get the message twice."""
    with (
        Keeper(answer_after_s=13) as keeper,
        Cluster(folder, relays=("A",), hosts=(), external={"k": keeper.port}) as (cluster),
    ):
        cluster.start()
        relay = cluster.relays["relay A"]
        assert [send(relay, MAIL % number)[0] for number in range(4)] == [250] * 4
        wait_until(lambda: len(keeper.messages) == 4, 20, "the host has all messages")
        assert relay.server.process is not None
        relay.server.process.terminate()
        assert relay.server.process.wait(60) == 0
        relay.server.spawn()
        cluster.wait_relay(relay)
        calls = admin_calls(cluster)
        wait_until(lambda: calls.waiting("relay A") == 0, 40, "an empty queue")
        assert Counter(message.data.partition(b"Subject: ")[2][:1] for message in keeper.messages) == dict.fromkeys(
            (b"0", b"1", b"2", b"3"), 1
        )


def test_a_restored_queue_is_held_until_somebody_looked(folder: Path) -> None:
    """What waited when the backup was made has been delivered since. New mail goes its way meanwhile."""
    with Keeper() as keeper, Cluster(folder, relays=("A",), hosts=(), external={"k": keeper.port}) as cluster:
        relay = cluster.relays["relay A"]
        text = relay.config.read_text()
        relay.config.write_text(text.replace(f"port = {keeper.port}", f"port = {closed_port()}"))
        cluster.start()
        assert [send(relay, MAIL % number)[0] for number in range(3)] == [250] * 3
        relay.server.stop()
        shutil.copytree(relay.data_dir, folder / "backup")
        relay.config.write_text(text)
        relay.server.spawn()
        wait_until(lambda: len(keeper.messages) == 3, 40, "all mail arrives")
        relay.server.stop()
        shutil.rmtree(relay.data_dir)
        shutil.copytree(folder / "backup", relay.data_dir)
        relay.server.command = [*relay.server.command, "--hold"]
        relay.server.spawn()
        cluster.wait_relay(relay)
        assert send(relay, MAIL % 9)[0] == 250
        wait_until(lambda: len(keeper.messages) == 4, 20, "new mail arrives")
        held = json.loads(smtpmesh(relay, "queue", "--state", "held", "--json").stdout)["deliveries"]
        assert len(held) == 3
        assert smtpmesh(relay, "queue", "remove", "--yes", held[0]["queue_id"]).returncode == 0
        assert smtpmesh(relay, "queue", "release", "--all").stdout == "relay-a: 2 deliveries released\n"
        wait_until(lambda: len(keeper.messages) == 6, 20, "released mail arrives")


def test_clients_cannot_take_the_descriptors_that_delivery_needs(folder: Path) -> None:
    with Keeper() as keeper, Cluster(folder, relays=("A",), hosts=(), external={"k": keeper.port}) as cluster:
        relay = cluster.relays["relay A"]
        text = relay.config.read_text().replace("allow_networks", "connections_per_client_max = 1000\nallow_networks")
        relay.config.write_text(f"{text}\n[limits]\nconnections_per_minute = 10000\n")
        relay.server.command = ["prlimit", f"--nofile={DESCRIPTORS // 2}:{DESCRIPTORS}", *relay.server.command]
        cluster.start()
        greetings: Counter[bytes] = Counter()
        with contextlib.ExitStack() as stack:
            first = stack.enter_context(smtplib.SMTP(*relay.smtp, timeout=20))
            for _ in range(DESCRIPTORS):
                client = stack.enter_context(socket.create_connection(relay.smtp, timeout=20))
                greetings[client.recv(100)[:3]] += 1
            assert set(greetings) == {b"220", b"421"}
            assert greetings[b"220"] > DESCRIPTORS // 2
            first.sendmail("a@demo.test", ["b@demo.test"], MAIL % 0)
            wait_until(lambda: len(keeper.messages) == 1, 20, "mail is delivered meanwhile")
            health = smtpmesh(relay, "health")
            assert (health.returncode, "open files" in health.stdout) == (2, True), health.stdout
        wait_until(lambda: smtpmesh(relay, "health").returncode == 1, 30, "the node is no longer overloaded")
        findings = admin_calls(cluster).call(relay.name, "GetStatus").findings
        assert [finding.cause for finding in findings] == ["client-refused"]


def test_mail_that_no_host_takes_is_critical_until_it_moves(folder: Path) -> None:
    """It waits on disk after some seconds; that made it invisible. A mistake in the file meanwhile hides nothing."""
    with Keeper() as keeper, Cluster(folder, relays=("A",), hosts=(), external={"k": keeper.port}) as cluster:
        relay = cluster.relays["relay A"]
        text = relay.config.read_text()
        relay.config.write_text(text.replace(f"port = {keeper.port}", f"port = {closed_port()}"))
        cluster.start()
        assert [send(relay, MAIL % number)[0] for number in range(3)] == [250] * 3
        calls = admin_calls(cluster)
        wait_until(lambda: len(calls.call("relay A", "GetQueue", states=["deferred"]).deliveries) == 3, 30, "deferral")
        relay.config.write_text(text.replace("[queue]\n", "[queue]\nretry_frist_s = 1\n"))
        health = smtpmesh(relay, "health")
        assert health.returncode == 2
        assert "(no way out for default; 3 waiting)" in health.stdout
        (node,) = json.loads(smtpmesh(relay, "nodes", "--json").stdout)["nodes"]
        assert [(item["count"], item["deferred"]) for item in node["backlogs"]] == [("3", "3")]
        relay.config.write_text(text)
        assert smtpmesh(relay, "reload").returncode == 0
        wait_until(lambda: len(keeper.messages) == 3, 60, "all mail arrives")
        wait_until(lambda: smtpmesh(relay, "health").returncode == 0, 30, "all is well")


def test_a_node_that_stops_logs_the_mail_that_it_leaves(folder: Path) -> None:
    with Cluster(folder, relays=("A",), hosts=(), external={"k": closed_port()}) as cluster:
        relay = cluster.relays["relay A"]
        cluster.start()
        assert [send(relay, MAIL % number)[0] for number in range(3)] == [250] * 3
        relay.server.stop()
        assert [(line["waiting"], line["held"]) for line in events(relay.server.log, "node.stopped")] == [(3, 0)]


def test_a_node_that_delivers_to_a_sink_can_be_reloaded(folder: Path) -> None:
    (folder / "mail").mkdir()
    sink = f'[[sink]]\nname = "mailbox"\nuse = "maildir"\nwith = {{ root = "{folder}/mail" }}\n'
    settings = f'{sink}\n[[smart_host]]\nname = "store"\nsink = "mailbox"\n'
    with Cluster(folder / "c", relays=("A",), hosts=(HostPlan("A"),), settings=settings) as cluster:
        cluster.start()
        relay = cluster.relays["relay A"]
        relay.config.write_text(f"{relay.config.read_text()}\n[limits]\nhops_max = 20\n")
        assert smtpmesh(relay, "reload").stdout == "relay-a: applied 1\n  limits.hops_max\n"


def test_other_relays_report_the_mail_that_a_dead_relay_held(folder: Path) -> None:
    """Its mail waited for a host that only it could reach."""
    with Keeper() as keeper, Cluster(folder, relays=("A", "B"), hosts=(), external={"k": keeper.port}) as cluster:
        for relay in cluster.relays.values():
            relay.config.write_text(
                relay.config.read_text().replace(f"port = {keeper.port}", f"port = {closed_port()}")
            )
        cluster.start()
        calls = admin_calls(cluster)
        wait_members(cluster, calls)
        wait_no_way(calls, ["relay B"], 1)
        left, dead = cluster.relays.values()
        assert [send(dead, MAIL % number)[0] for number in range(3)] == [250] * 3
        wait_until(lambda: find_waiting(left, "relay-b") == 3, 30, "all mail is known")
        cluster.kill("relay B")
        wait_until(lambda: "unreachable: relay-b" in smtpmesh(left, "health").stdout, 30, "its death is noticed")
        assert "relay-b (3 deliver" in smtpmesh(left, "health").stdout
        done = smtpmesh(left, "node", "forget", "relay-b")
        assert (done.returncode, "relay-b is removed" in done.stdout) == (0, True), done.stderr
        assert "relay-b" not in smtpmesh(left, "health").stdout


def find_waiting(relay: Relay, name: str) -> int:
    """Deliveries that wait at a node, as another one knows."""
    nodes = json.loads(smtpmesh(relay, "nodes", "--json").stdout)["nodes"]
    return sum(int(item["count"]) for node in nodes if node["name"] == name for item in node["waiting"])
