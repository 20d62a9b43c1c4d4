"""A backlog uses the rate of its host, and takes fair turns at it."""

import random

import pytest

from smtp_edge.config.settings import QueueSettings
from smtp_edge.simulation import HostReply, Mesh


@pytest.mark.slow
def test_two_nodes_go_on_using_an_unknown_limit_by_the_minute():
    with Mesh(seed=3, queue=QueueSettings(), sample_s=0) as mesh:
        mesh.host("main", reply_delay_s=0.3, hidden_limits=["30/minute"])
        rng = random.Random(3)
        for node in "ab":
            mesh.relay(node, ["main"])
            mesh.way(node, "main", latency_s=0.02)
        for node in "ab" * 55:
            mesh.send(node, "ann@example.org", at=rng.uniform(0, 35))
        assert mesh.run(180).delivered >= 80


def test_refused_mail_keeps_its_order_and_its_turns_at_the_next_host():
    with Mesh(queue=QueueSettings(), sample_s=0) as mesh:
        mesh.host("strict", replies=[HostReply("554 Duplicate header 'To'", "dot", recipient="bad@*")])
        mesh.host("spare", backup=True, limits=["1/second"])
        mesh.relay("a", ["strict", "spare"])
        for number, sender in enumerate(["news"] * 4 + ["shop"]):
            mesh.send("a", "bad@example.org", at=6 + number / 6, sender=f"{sender}@example.org")
            mesh.send("a", "good@example.org", at=6.1 + number / 6, sender=f"{sender}@example.org")
        assert list(mesh.run(13).ledger.arrived)[-4:] == ["a-3", "a-9", "a-5", "a-7"]
