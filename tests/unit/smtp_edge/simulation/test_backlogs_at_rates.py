"""A backlog uses the rate of its host, and takes fair turns at it."""

import random

import pytest

from smtp_edge.config.settings import QueueSettings
from smtp_edge.simulation import HostReply, Mesh


@pytest.mark.release
@pytest.mark.slow
def test_two_nodes_go_on_using_an_unknown_limit_by_the_minute():
    with Mesh(seed=3, queue=QueueSettings(copies=1), sample_s=0) as mesh:
        mesh.host("main", reply_delay_s=0.3, hidden_limits=["30/minute"])
        rng = random.Random(3)
        for node in "ab":
            mesh.relay(node, ["main"])
            mesh.way(node, "main", latency_s=0.02)
        for node in "ab" * 55:
            mesh.send(node, "ann@example.org", at=rng.uniform(0, 35))
        assert mesh.run(180).delivered >= 80


@pytest.mark.slow
def test_refused_mail_keeps_its_order_and_its_turns_at_the_next_host():
    with Mesh(queue=QueueSettings(copies=1), sample_s=0) as mesh:
        mesh.host("strict", replies=[HostReply("554 Duplicate header 'To'", "dot", recipient="bad@*")])
        mesh.host("spare", backup=True, limits=["1/second"])
        mesh.relay("a", ["strict", "spare"])
        for number, sender in enumerate(["news"] * 4 + ["shop"]):
            mesh.send("a", "bad@example.org", at=6 + number / 6, sender=f"{sender}@example.org")
            mesh.send("a", "good@example.org", at=6.1 + number / 6, sender=f"{sender}@example.org")
        assert list(mesh.run(13).ledger.arrived)[-4:] == ["a-3", "a-9", "a-5", "a-7"]


@pytest.mark.slow
def test_mail_uses_a_host_that_hangs_for_another_domain_rather_than_wait_for_a_rate():
    with Mesh(queue=QueueSettings(copies=1), sample_s=0) as mesh:
        mesh.host("main")
        mesh.host("small", limits=["20/minute"])
        mesh.host("spare", backup=True)
        mesh.relay("a", ["small", "spare"])
        mesh.relay("b", ["main", "small", "spare"])
        mesh.hang("main", "rcpt", recipient="*@dead.test")
        mesh.load("a", 8, since=6, until=11, domain="dead.test")
        for node in "ab":
            mesh.load(node, 0.5, since=20, until=35, even=True)
        assert mesh.run(45).delay_s(100, 20, 35) < 8


@pytest.mark.slow
def test_refused_mail_gets_the_whole_rate_of_a_backup_host():
    with Mesh(queue=QueueSettings(copies=1), sample_s=0) as mesh:
        mesh.host("main", replies=[HostReply("550 5.7.1 The From address is not verified", "mail", sender="news@*")])
        mesh.host("spare", backup=True, limits=["30/minute"])
        mesh.route("default", via=["main", "spare"], transit=False)
        for node in "abc":
            mesh.relay(node, ["main", "spare"])
        mesh.load("a", 1, until=30)
        mesh.load("a", 20, since=6, until=8, sender="news@example.org")
        assert mesh.run(30).ledger.count_of("spare", 10) >= 9


@pytest.mark.slow
def test_mail_for_unknown_users_counts_in_a_learned_rate():
    with Mesh(queue=QueueSettings(copies=1), sample_s=0) as mesh:
        unknown_user = HostReply("550 5.1.1 No such user", "rcpt", recipient="*@gone.test")
        mesh.host("main", hidden_limits=["10/second"], replies=[unknown_user])
        mesh.relay("a", ["main"])
        mesh.load("a", 10, until=15, domain="gone.test", even=True)
        mesh.load("a", 10, until=15, even=True)
        assert mesh.run(10).delivered >= 40
