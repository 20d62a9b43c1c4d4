"""A relay's disk is full to the last byte: it says so everywhere, peers and clients go elsewhere, and it comes back."""

import json
import signal
import time
from datetime import datetime
from pathlib import Path
from typing import Any

from smtp_edge.testing.admin_calls import is_serving
from smtp_edge.testing.cluster import Relay
from smtp_edge.tools.demo.cluster import Cluster, HostPlan
from smtp_edge.tools.demo.ledger import to_text
from smtp_edge.tools.demo.relay_watch import read_attempts
from smtp_edge.tools.demo.submit import Submitter
from tests.e2e.support.small_disk import fill, small_disk
from tests.support.processes.operator_commands import smtpmesh
from tests.support.processes.scene import CALL_MAX_S, account, admin_calls, drain, events, wait_members, wait_until

SETTINGS = "[queue]\nfree_bytes_min = 4194304\n"
HOSTS = (HostPlan("A", 40), HostPlan("B", 40))


def room(relay: Relay) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(smtpmesh(relay, "status", "--json").stdout)["room"]
    return found


def accepted(relay: Relay) -> int:
    return int(json.loads(smtpmesh(relay, "status", "--json").stdout)["accepted"])


def stamp(relay: Relay, event: str) -> float:
    """When the relay logged it, once."""
    (line,) = events(relay.server.log, event)
    return datetime.fromisoformat(line["timestamp"]).timestamp()


def overloaded_nodes(relay: Relay) -> set[str]:
    nodes = json.loads(smtpmesh(relay, "nodes", "--json").stdout)["nodes"]
    return {node["name"] for node in nodes if node["overloaded"]}


def test_a_full_disk_costs_nothing_but_the_way_through_that_relay(folder: Path) -> None:
    cluster = Cluster(folder, relays=("A", "B"), hosts=HOSTS, settings=SETTINGS)
    full, other = cluster.relays["relay A"], cluster.relays["relay B"]
    with small_disk(full.data_dir), cluster:
        cluster.start()
        calls = admin_calls(cluster)
        wait_members(cluster, calls)
        load = Submitter(cluster.submission_targets(), rate_mps=40, thread_count=6)
        load.start()
        wait_until(lambda: load.counts().accepted >= 40, 20, "mail flows")

        full.server.process.send_signal(signal.SIGSTOP)  # or the ballast could take the reserve that the relay frees
        fill(full.data_dir / "ballast")
        full.server.process.send_signal(signal.SIGCONT)
        wait_until(lambda: not is_serving(full.admin, CALL_MAX_S), 30, "relay A says that it serves no clients")
        shown = room(full)
        assert (shown["headroom_permille"], shown["overloaded"]) == (0, True)
        assert "free on the disk" in shown["reason"] or "no space left" in shown["reason"].lower(), shown
        assert "accepts no mail" in smtpmesh(full, "status").stdout
        wait_until(lambda: overloaded_nodes(other) == {"relay-a"}, 30, "relay B knows")
        heard_at, begun = time.time(), load.counts().accepted
        wait_until(lambda: load.counts().accepted >= begun + 60, 20, "clients find relay B")
        node_id = json.loads(smtpmesh(full, "status", "--json").stdout)["node_id"]
        wait_until(lambda: calls.waiting("relay A") == 0, 30, "its mail has left, and it could record that")
        assert full.server.alive

        (full.data_dir / "ballast").unlink()
        wait_until(lambda: is_serving(full.admin), 20, "relay A takes mail again")
        wait_until(lambda: overloaded_nodes(other) == set(), 30, "relay B knows")
        before = accepted(full)
        wait_until(lambda: accepted(full) > before, 20, "mail at relay A")
        drain(cluster, calls, load)
        ledger = account(cluster, load)
        assert ledger.balanced, to_text(ledger)
        assert ledger.doubled == ()
        began, ended = (stamp(full, event) for event in ("node.overloaded", "node.has_room"))
        assert began < ended
        attempts = read_attempts({"relay B": other.server.log})
        to_full = [attempt.began_at for attempt in attempts if attempt.hop == f"peer:{node_id}"]
        assert [at for at in to_full if heard_at < at < ended] == []
