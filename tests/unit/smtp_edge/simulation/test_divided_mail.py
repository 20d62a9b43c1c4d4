"""The parts of a large message behave as one message when something goes wrong."""

import pytest

from smtp_edge.config.settings import QueueSettings
from smtp_edge.simulation import HostReply, Mesh

pytestmark = pytest.mark.slow
NEWS = "news@client.test"


def people(count, kind="reader"):
    return [f"{kind}{number}@example.org" for number in range(count)]


def count_readers(mesh):
    return sum(address.startswith("reader") for _, address in mesh.ledger.copies)


def test_the_rest_avoids_the_host_at_which_a_part_has_hung(mesh):
    mesh.host("main", recipients_max=50)
    mesh.host("spare", recipients_max=50, cost=5)
    mesh.relay("a", exits=["main", "spare"])
    mesh.hang("main", "rcpt")
    mesh.send("a", people(600), at=1)
    mesh.run(40)
    assert count_readers(mesh) == 600


def test_a_small_last_part_proves_nothing_against_one_that_met_a_cap(mesh):
    mesh.host("main", recipients_max=50, replies=[HostReply("550 Code 17", "dot", recipient="late*")])
    mesh.relay("a", exits=["main"])
    mesh.send("a", [*people(100), *people(50, "late"), *people(10, "last")], at=1, sender=NEWS)
    mesh.answer("main", at=40)
    mesh.run(200)
    assert (len(mesh.ledger.copies), mesh.bounced) == (160, 0)


def test_a_large_message_shares_a_strict_rate_per_minute(mesh):
    mesh.host("main", limits=["100 recipients/minute"], hidden_limits=["100 recipients/minute"])
    mesh.relay("a", exits=["main"])
    mesh.send("a", people(400), at=1, sender=NEWS)
    mesh.load("a", 0.1, until=330, even=True)
    mesh.run(330)
    assert count_readers(mesh) == 400


def test_a_message_can_be_held_between_its_parts(mesh):
    mesh.host("main", recipients_max=50, reply_delay_s=0.5)
    mesh.relay("a", exits=["main"])
    mesh.send("a", people(900), at=1)
    mesh.run(3)
    mesh.hold("a")
    mesh.run(20)
    assert mesh.held == 900 - count_readers(mesh)
    assert count_readers(mesh) <= 300


@pytest.mark.release
def test_deferred_parts_share_a_warning_and_a_bounce():
    with Mesh(sample_s=0, queue=QueueSettings(delay_notice_s=2400, lifetime_s=4000)) as mesh:
        mesh.host("main", recipients_max=2, replies=[HostReply("452 4.2.2 Mailbox full", "rcpt", recipient="full*")])
        mesh.relay("a", exits=["main"])
        pairs = zip(people(12), people(12, "full"), strict=True)
        mesh.send("a", [address for pair in pairs for address in pair], at=1, sender=NEWS)
        mesh.run(4100)
        assert mesh.queued == 0
        assert mesh.taken("a", "main") == 12 + 2
