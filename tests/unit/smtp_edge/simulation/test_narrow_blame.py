"""Trouble with some mail stays with that mail, and lasts no longer than its cause."""

import pytest

from router.health import suspensions
from smtp_edge.config.settings import QueueSettings
from smtp_edge.simulation import HostReply, Mesh

pytestmark = pytest.mark.slow

NO_DKIM = HostReply("421 4.7.30 Rate limited, because DKIM did not pass", "dot", recipient="odd*")
SHOP = "shop@client.test"


@pytest.fixture
def mesh():
    with Mesh(seed=1, sample_s=0, queue=QueueSettings(copies=1)) as mesh:
        yield mesh


def send(mesh, name, count, gap_s=0.0, sender=SHOP, node="a", domain="big.test"):
    for number in range(count):
        mesh.send(node, [f"{name}{number}@{domain}"], at=mesh.now + number * gap_s, sender=sender)


def build_direct(mesh):
    mesh.mx("big", ["big.test"], replies=[NO_DKIM])
    mesh.relay("a")
    mesh.route("default", via=["mx"])


def test_a_sender_whose_mail_is_deferred_at_mx_hosts_is_paced_and_named(mesh):
    build_direct(mesh)
    send(mesh, "odd", 40, 0.2)
    send(mesh, "code", 20, 2, sender="codes@client.test")
    mesh.run(60)
    assert (mesh.delivered, mesh.bounced) == (20, 0)
    assert max(mesh.ledger.delays_s) < 1
    assert mesh.ledger.attempts - 20 <= 16
    assert f"big.test defers most mail from {SHOP}, which is slowed down: 421 4.7.30" in str(mesh.health())


def test_a_few_deferred_letters_delay_no_other_mail_of_their_sender(mesh):
    build_direct(mesh)
    send(mesh, "odd", 4)
    send(mesh.run(35), "good", 20)
    assert mesh.run(1).delivered == 20


def test_a_domain_that_is_caught_after_the_dot_stops_no_other_mail(mesh):
    mesh.host("main", reply_delay_s=0.1)
    mesh.relay("a", ["main"])
    mesh.hang("main", "dot", recipient="*@big.test", keeps=False)
    send(mesh, "good", 40, 1, domain="other.test")
    send(mesh.run(10), "caught", 20)
    assert mesh.run(45).delivered == 40
    assert max(mesh.ledger.delays_s) < 15


def test_a_starting_node_ignores_an_old_report_of_a_paused_account(mesh):
    mesh.host("main", replies=[HostReply("554 Sending paused for this account", "dot")])
    mesh.host("spare", backup=True)
    for node in "ab":
        mesh.relay(node, ["main", "spare"])
    send(mesh.run(6), "early", 3, node="b")
    mesh.run(5).kill("a")
    mesh.answer("main")
    mesh.run(60).restart("a")
    send(mesh.run(6), "late", 5, 1)
    assert mesh.run(8).taken("a", "main") == 5


def test_the_suspension_for_a_domain_outlasts_a_quiet_time(mesh, monkeypatch):
    monkeypatch.setattr(suspensions, "PER_MESSAGE_S", 20)
    mesh.host("main", replies=[HostReply("554 5.7.1 Relay access denied", recipient="*@big.test")])
    mesh.host("second", cost=10)
    mesh.relay("a", ["main", "second"])
    send(mesh, "early", 6, 1)
    before = mesh.run(80).ledger.attempts
    send(mesh, "late", 30, 0.05)
    assert mesh.run(10).delivered == 36
    assert mesh.ledger.attempts - before <= 32
