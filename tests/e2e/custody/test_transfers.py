"""A relay whose own way out is dead sends all through its peer, and one of them is killed: no transfer is doubled."""

import random
from pathlib import Path

import pytest

from smtp_edge.tools.demo.cluster import Cluster, HostPlan
from smtp_edge.tools.demo.ledger import to_text
from smtp_edge.tools.demo.submit import Submitter
from tests.long_form import FULL, for_release
from tests.support.processes.operator_commands import stop
from tests.support.processes.scene import account, admin_calls, cut_off, drain, events, wait_members, wait_until

KILLS = 10 if FULL else 3
RATE_MPS = 60.0
STREAM_RATE_MPS = 200.0


@pytest.mark.parametrize("victim", ["relay A", "relay B"])
@pytest.mark.rfc("5321 6.1c")
def test_a_lost_answer_between_relays_never_doubles_a_message(folder: Path, victim: str) -> None:
    rng = random.Random(7)
    with Cluster(folder, relays=("A", "B"), hosts=(HostPlan("S", 200),)) as cluster:
        cut_off(cluster, "relay A")
        cluster.start()
        calls = admin_calls(cluster)
        wait_members(cluster, calls)
        targets = {"relay A": cluster.submission_targets()["relay A"]}
        submitter = Submitter(targets, rate_mps=RATE_MPS)
        submitter.start()
        for _ in range(KILLS):
            goal = submitter.counts().accepted + int(RATE_MPS * rng.uniform(0.5, 1.5))
            wait_until(lambda goal=goal: submitter.counts().accepted >= goal, 30, f"{goal} messages accepted")
            cluster.kill(victim)
            cluster.restart(victim)
        drain(cluster, calls, submitter)
        ledger = account(cluster, submitter)
        print(to_text(ledger))
        assert ledger.balanced, to_text(ledger)
        assert ledger.doubled_in_mesh == 0
        attempts = events(cluster.relays["relay A"].server.log, "attempt")
        accepted = [line for line in attempts if line["outcome"] == "accepted"]
        assert accepted
        assert all(line["next_hop"].startswith("peer:") for line in accepted)


@pytest.mark.parametrize("end", ["killed", *for_release("stopped")])
def test_a_peer_that_goes_in_the_middle_of_a_stream_loses_nothing(folder: Path, end: str) -> None:
    with Cluster(folder, relays=("A", "B"), hosts=(HostPlan("S", 2000),)) as cluster:
        cut_off(cluster, "relay A")
        cluster.start()
        calls = admin_calls(cluster)
        wait_members(cluster, calls)
        submitter = Submitter({"relay A": cluster.submission_targets()["relay A"]}, rate_mps=STREAM_RATE_MPS)
        submitter.start()

        def count_streamed() -> int:
            attempts = events(cluster.relays["relay A"].server.log, "attempt")
            return sum(line["reply"].startswith("250 2.0.0 #") for line in attempts)

        wait_until(lambda: count_streamed() >= 200, 60, "messages in a stream")
        if end == "killed":
            cluster.kill("relay B")
            cluster.restart("relay B")
        else:
            relay = cluster.relays["relay B"]
            stop(relay)
            relay.server.spawn()
            cluster.wait_relay(relay)
        goal = count_streamed() + 200
        wait_until(lambda: count_streamed() >= goal, 60, "a new stream")
        drain(cluster, calls, submitter)
        ledger = account(cluster, submitter)
        assert ledger.balanced, to_text(ledger)
        assert end == "killed" or not ledger.doubled, to_text(ledger)
