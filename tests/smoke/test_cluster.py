"""The one real cluster of the quick tier: three relays lose a smart host and then a relay, while clients send mail."""

import contextlib
from pathlib import Path

import pytest

from smtp_edge.tools.demo.cluster import Cluster, HostPlan
from smtp_edge.tools.demo.ledger import to_text
from smtp_edge.tools.demo.submit import Submitter
from tests.support.processes.scene import account, admin_calls, drain, wait_members, wait_until

LIMIT_S = 90.0


def wait_for_arrivals(cluster: Cluster, host: str, relays: set[str]) -> None:
    """Wait until each of these relays has delivered a new message to the smart host."""

    def list_senders() -> list[str]:
        return [arrival.relay for arrival in cluster.arrivals() if arrival.host == host]

    before = len(list_senders())
    wait_until(lambda: relays <= set(list_senders()[before:]), LIMIT_S, f"{host} gets mail from {sorted(relays)}")


@pytest.mark.quick
def test_mail_goes_on_and_none_is_lost_when_a_smart_host_and_a_relay_die(folder: Path) -> None:
    with (
        Cluster(folder, hosts=(HostPlan("A", 40), HostPlan("B", 40))) as cluster,
        contextlib.closing(admin_calls(cluster)) as calls,
    ):
        cluster.start()
        wait_members(cluster, calls)
        clients = Submitter(cluster.submission_targets(), rate_mps=20)
        clients.start()
        try:
            wait_for_arrivals(cluster, "smart host B", {"relay A", "relay B", "relay C"})
            cluster.kill("smart host B")
            wait_for_arrivals(cluster, "smart host A", {"relay A", "relay B", "relay C"})
            cluster.kill("relay C")
            wait_for_arrivals(cluster, "smart host A", {"relay A", "relay B"})
            cluster.restart("relay C")
            wait_for_arrivals(cluster, "smart host A", {"relay C"})
        finally:
            clients.stop()
        drain(cluster, calls, clients, LIMIT_S)
        wait_until(lambda: not account(cluster, clients).lost, LIMIT_S, "all accepted mail arrives")
        ledger = account(cluster, clients)
        assert ledger.accepted > 0
        assert not ledger.changed, to_text(ledger)
