"""Relays that keep copies of each other's mail: one loses its disk, one comes back with it."""

import shutil
from collections import Counter
from pathlib import Path

from smtp_edge.testing.cluster import Relay
from smtp_edge.tools.demo.cluster import Cluster, HostPlan
from tests.support.processes.one_relay import send
from tests.support.processes.operator_commands import list_deliveries, smtpmesh
from tests.support.processes.scene import admin_calls, events, wait_members, wait_until

MAIL = b"Subject: %d\r\nMessage-ID: <%d@demo.test>\r\n\r\nhello\r\n"
LIMIT_S = 60


def submit(relay: Relay, numbers: range) -> None:
    """Each is answered 250."""
    assert {send(relay, MAIL % (number, number))[0] for number in numbers} == {250}


def list_ids(relay: Relay) -> set[str]:
    return {item["queue_id"] for item in list_deliveries(relay, "--local")}


def count_events(cluster: Cluster, event: str) -> int:
    return sum(len(events(relay.server.log, event)) for relay in cluster.relays.values())


def restart(cluster: Cluster, relay: Relay) -> None:
    cluster.restart(relay.name)
    wait_members(cluster, admin_calls(cluster))


def test_another_relay_delivers_the_mail_of_one_that_died(folder: Path) -> None:
    with Cluster(folder, hosts=(HostPlan("K"),), settings="[queue]\ncopies = 2\n") as cluster:
        cluster.start()
        wait_members(cluster, admin_calls(cluster))
        relay = cluster.relays["relay A"]
        others = [other for other in cluster.relays.values() if other is not relay]
        cluster.kill("smart host K")
        submit(relay, range(20))
        cluster.kill(relay.name)
        shutil.rmtree(relay.data_dir)
        wait_until(lambda: count_events(cluster, "copies.taken_over") == 1, LIMIT_S, "its keeper takes over")
        relay.data_dir.mkdir(mode=0o700)
        restart(cluster, relay)
        submit(relay, range(20, 40))
        own = list_ids(relay)
        cluster.kill(relay.name)
        wait_until(lambda: count_events(cluster, "copies.taken_over") == 2, LIMIT_S, "its keeper takes over")
        # The heir logs the takeover before it counts the messages and tells the other relay.
        wait_until(
            lambda: all("its mail was taken over by relay-" in smtpmesh(other, "nodes").stdout for other in others),
            LIMIT_S,
            "`nodes` shows it",
        )
        assert "taken over from relay-a: " in "".join(smtpmesh(other, "queue").stdout for other in others)
        assert "another node has copies" in smtpmesh(relay, "queue", "export", str(folder / "mail")).stderr
        restart(cluster, relay)
        # The new keeper may be another relay than the one that took over, which is asked as soon as it is heard.
        # The heir may meanwhile transfer mail to the relay, which then has it under another queue id.
        wait_until(lambda: not own & list_ids(relay), LIMIT_S, "it gives up what was taken over")
        cluster.restart("smart host K")
        wait_until(lambda: len({item.message_id for item in cluster.arrivals()}) == 40, LIMIT_S, "all mail arrives")
        assert set(Counter(item.message_id for item in cluster.arrivals()).values()) == {1}
