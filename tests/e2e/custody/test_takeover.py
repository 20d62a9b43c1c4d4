"""Relays with their queues in one PostgreSQL database: one is killed or frozen, and the others deliver its mail."""

import json
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from smtp_edge.testing.cluster import Relay
from smtp_edge.tools.demo.cluster import Cluster, HostPlan
from tests.support.processes.one_relay import send
from tests.support.processes.operator_commands import smtpmesh
from tests.support.processes.scene import admin_calls, events, wait_empty, wait_members, wait_no_way, wait_until
from tests.support.servers.postgresql import PostgreSQL, postgresql

pytest.importorskip("psycopg")
pytestmark = pytest.mark.peer("initdb")
MAIL = b"Subject: %d\r\nMessage-ID: <%d@demo.test>\r\n\r\nhello\r\n"


def submit(relay: Relay, numbers: range) -> None:
    """Each is answered 250."""
    assert {send(relay, MAIL % (number, number))[0] for number in numbers} == {250}


def count_at(server: PostgreSQL, *relays: str) -> int:
    """Undelivered messages of these relays, as the database has them."""
    return sum(
        int(server.query(f'SELECT count(*) FROM "{name}".entry WHERE finished_at IS NULL')[0][0]) for name in relays
    )


def count_arrived(cluster: Cluster) -> Counter[str]:
    """By Message-ID."""
    return Counter(arrival.message_id for arrival in cluster.arrivals())


def freeze(relay: Relay, number: signal.Signals) -> None:
    """SIGSTOP, or SIGCONT."""
    assert relay.server.process is not None
    relay.server.process.send_signal(number)


def test_mail_of_a_relay_that_freezes_and_of_one_that_is_killed_arrives_once(folder: Path) -> None:
    with postgresql() as server:
        settings = f'[queue]\nstore = "{server.url()}"\nstore_password_file = "{server.password_file}"\n'
        with Cluster(folder, hosts=(HostPlan("K"),), settings=settings) as cluster:
            cluster.start()
            wait_members(cluster, admin_calls(cluster))
            cluster.kill("smart host K")
            check_frozen(server, cluster)
            cluster.kill("smart host K")
            check_killed(server, cluster)


def check_frozen(server: PostgreSQL, cluster: Cluster) -> None:
    """It wakes up with claims in memory of mail that others have by now, and sends none of it."""
    first = cluster.relays["relay A"]
    submit(first, range(30))
    freeze(first, signal.SIGSTOP)
    try:
        wait_until(lambda: count_at(server, "relay-b", "relay-c") == 30, 30, "the others take over")
        cluster.restart("smart host K")
    finally:
        freeze(first, signal.SIGCONT)
    wait_until(lambda: events(first.server.log, "queue.regained"), 30, "it asks before it sends")
    submit(first, range(30, 33))
    wait_until(lambda: len(count_arrived(cluster)) == 33, 60, "it works as before")
    wait_empty(admin_calls(cluster), cluster.relays)
    assert set(count_arrived(cluster).values()) == {1}
    command = [sys.executable, "-m", "smtp_edge.cli", "monitor", "--recent", "50", "--kind", "takeover"]
    with subprocess.Popen([*command, "--config", str(first.config)], stdout=subprocess.PIPE, text=True) as monitor:
        assert monitor.stdout is not None
        assert "was declared dead and is back; 0 messages are still its own" in monitor.stdout.readline()
        monitor.kill()


def check_killed(server: PostgreSQL, cluster: Cluster) -> None:
    """Operators see whose mail it was, and who has it."""
    first, second, third = cluster.relays.values()
    submit(first, range(40, 60))
    wait_no_way(admin_calls(cluster), [first.name], 2)  # the first messages may go to the others
    listed = json.loads(smtpmesh(first, "queue", "--json").stdout)["deliveries"]
    wait_until(lambda: json.loads(smtpmesh(second, "nodes", "--json").stdout)["nodes"][0]["waiting"], 30, "gossip")
    cluster.kill(first.name)
    wait_until(lambda: count_at(server, "relay-b", "relay-c") == 20, 30, "the others take over")
    # Each relay reads the takeovers, its own too, with the next renewal of its lease.
    wait_until(lambda: "its mail was taken over by relay-" in smtpmesh(second, "nodes").stdout, 30, "`nodes` shows it")
    wait_until(
        lambda: any("taken over from relay-a: " in smtpmesh(relay, "queue").stdout for relay in (second, third)),
        30,
        "`queue` shows it",
    )
    answers = [smtpmesh(relay, "why", listed[-1]["queue_id"]) for relay in (second, third)]
    assert "taken over from relay-a" in "".join(answer.stdout for answer in answers)
    assert "here: relay-" in "".join(answer.stderr for answer in answers)
    cluster.restart("smart host K")
    wait_until(lambda: len(count_arrived(cluster)) == 53, 60, "all mail arrives")
    assert set(count_arrived(cluster).values()) == {1}, "none was under way"
    assert json.loads(smtpmesh(second, "node", "forget", "relay-a", "--json").stdout)["waiting"] == []
