"""A relay is drained under load: mail leaves with age, attempts and times, none is lost or doubled; then it is back."""

import json
from datetime import datetime
from pathlib import Path
from typing import Any

from smtp_edge.testing.admin_calls import AdminCalls, is_serving
from smtp_edge.testing.cluster import Relay
from smtp_edge.tools.demo.cluster import Cluster, HostPlan
from smtp_edge.tools.demo.ledger import to_text
from smtp_edge.tools.demo.submit import Submitter
from tests.support.processes.operator_commands import list_deliveries, smtpmesh
from tests.support.processes.scene import account, admin_calls, drain, events, wait_members, wait_until

LATER = "later@example.test"
SETTINGS = "[queue]\nretry_first_s = 25\nretry_factor = 1\nretry_max_s = 25\n"
"""A greylisted message is due 19 to 25 s after it was refused, which is before the test gives up."""
NEVER_DUE = "[queue]\nretry_first_s = 3000\nretry_factor = 1\nretry_max_s = 3000\n"
"""A greylisted message stays deferred however long the test's commands take, until the test orders a retry."""
CLOCKS_S = 2.0


def deferred(relay: Relay) -> dict[str, dict[str, Any]]:
    """What waits for its next attempt, by the name that the mesh gave it."""
    found = {}
    for item in list_deliveries(relay, "--state", "deferred"):
        shown = json.loads(smtpmesh(relay, "queue", "show", item["queue_id"], "--json").stdout)
        found[shown["origin"]] = item
    return found


def seconds_between(one: str, other: str) -> float:
    return abs((datetime.fromisoformat(one) - datetime.fromisoformat(other)).total_seconds())


def is_draining(relay: Relay) -> bool:
    done = smtpmesh(relay, "status", "--json")
    return done.returncode == 0 and "drain" in json.loads(done.stdout)["orders"]


def count_waiting(calls: AdminCalls, name: str) -> int:
    return calls.waiting(name) or 0


def retry_waiting(cluster: Cluster, calls: AdminCalls) -> int:
    """Order a retry at each relay that has waiting mail, and return the number of those relays."""
    relays = [relay for name, relay in cluster.relays.items() if count_waiting(calls, name)]
    for relay in relays:
        smtpmesh(relay, "queue", "retry", "--all")
    return len(relays)


def count_handed_over(cluster: Cluster) -> int:
    """Return the number of messages that the relays B and C have received, including those that have left again."""
    return sum(len(events(cluster.relays[name].server.log, "transaction")) for name in ("relay B", "relay C"))


def order_at_all(cluster: Cluster, calls: AdminCalls, method: str, host: str) -> None:
    """Drain or undrain a smart host at each relay."""
    for name in cluster.relays:
        assert calls.call(name, method, host=host, cluster=True).changed


def test_drain_restart_undrain_loses_nothing_and_doubles_nothing(folder: Path) -> None:
    hosts = (HostPlan("A", 40, greylist=("later",)), HostPlan("B", 80, greylist=("later",)))
    with Cluster(folder, hosts=hosts, settings=NEVER_DUE) as cluster:
        cluster.start()
        calls = admin_calls(cluster)
        wait_members(cluster, calls)
        leaving, others = cluster.relays["relay A"], [cluster.relays[name] for name in ("relay B", "relay C")]
        targets = cluster.submission_targets()
        grey = Submitter(
            {"relay A": targets["relay A"]}, rate_mps=50, count_max=8, prefix="grey", recipient=LATER, thread_count=2
        )
        grey.start()
        assert grey.join(60)
        wait_until(
            lambda: len(list_deliveries(leaving, "--state", "deferred")) == 8,
            20,
            "8 greylisted messages deferred at relay A",
        )
        before = deferred(leaving)
        load = Submitter(targets, rate_mps=40)
        load.start()
        wait_until(lambda: load.counts().accepted >= 40, 20, "mail flows")

        done = smtpmesh(leaving, "node", "drain", "--wait", "--timeout", "30s")
        assert done.returncode == 0, done.stdout + done.stderr
        assert done.stdout.splitlines()[-1].endswith("drained: no mail is left")
        assert count_waiting(calls, "relay A") == 0
        assert not is_serving(leaving.admin)
        after = {origin: item for relay in others for origin, item in deferred(relay).items()}
        assert set(after) == set(before)
        for origin, item in after.items():
            assert item["attempts"] == before[origin]["attempts"] == 1
            assert seconds_between(item["next_attempt_at"], before[origin]["next_attempt_at"]) <= CLOCKS_S
            assert seconds_between(item["received_at"], before[origin]["received_at"]) <= CLOCKS_S
        counted = load.counts().accepted
        wait_until(lambda: load.counts().accepted >= counted + 40, 20, "clients find the other relays")
        assert count_waiting(calls, "relay A") == 0

        leaving.server.stop()
        leaving.server.spawn()
        wait_until(lambda: is_draining(leaving), 20, "relay A is back, and still drains")
        assert not is_serving(leaving.admin)
        assert smtpmesh(leaving, "node", "undrain").returncode == 0
        wait_until(lambda: is_serving(leaving.admin), 30, "relay A takes mail")
        wait_members(cluster, calls)
        wait_until(lambda: (calls.call("relay A", "GetStatus").accepted or 0) > 0, 20, "relay A has mail again")

        load.stop()
        wait_until(lambda: retry_waiting(cluster, calls) == 0, 60, "the greylisted mail is accepted")
        drain(cluster, calls, load)
        ledger = account(cluster, load, grey)
        print(to_text(ledger))
        assert ledger.balanced, to_text(ledger)
        assert ledger.doubled == ()
        orders = [line["order"] for line in events(leaving.server.log, "order")]
        assert orders == ["drain", "undrain"]


def test_a_relay_that_is_killed_in_the_middle_of_its_drain_goes_on_with_it(folder: Path) -> None:
    hosts = (HostPlan("A", 25, greylist=("later",)), HostPlan("B", 25, greylist=("later",)))
    with Cluster(folder, hosts=hosts, settings=SETTINGS) as cluster:
        cluster.start()
        calls = admin_calls(cluster)
        wait_members(cluster, calls)
        leaving, target = cluster.relays["relay A"], {"relay A": cluster.submission_targets()["relay A"]}
        grey = Submitter(target, rate_mps=50, count_max=10, prefix="grey", recipient=LATER, thread_count=2)
        load = Submitter(target, rate_mps=400, count_max=400, thread_count=16)
        grey.start()
        assert grey.join(60)
        wait_until(lambda: len(list_deliveries(leaving, "--state", "deferred")) == 10, 20, "the mail is greylisted")
        # The hosts get no mail before the drain, or they would leave no backlog on a slow machine.
        for host in "ab":
            order_at_all(cluster, calls, "DrainHost", host)
        load.start()
        assert load.join(60)
        assert count_waiting(calls, "relay A") >= 400
        assert smtpmesh(leaving, "node", "drain").returncode == 0
        before = count_handed_over(cluster)
        order_at_all(cluster, calls, "UndrainHost", "a")
        wait_until(lambda: count_handed_over(cluster) > before + 10, 30, "mail moves")
        left = count_waiting(calls, "relay A")
        cluster.kill("relay A")
        assert left > 0
        leaving.server.spawn()
        wait_until(lambda: is_draining(leaving), 20, "relay A is back, and still drains")
        order_at_all(cluster, calls, "UndrainHost", "b")
        done = smtpmesh(leaving, "node", "drain", "--wait", "--timeout", "40s")
        assert done.returncode == 0, done.stdout + done.stderr
        drain(cluster, calls, load)
        ledger = account(cluster, load, grey)
        print(to_text(ledger))
        assert ledger.balanced, to_text(ledger)
        assert ledger.doubled_in_mesh == 0
