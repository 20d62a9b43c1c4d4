"""The parts of a large message behave as one message when something goes wrong."""

from unittest.mock import Mock

import pytest

from smtp_edge.config.settings import QueueSettings
from smtp_edge.simulation import HostReply, Mesh

pytestmark = pytest.mark.slow
NEWS = "news@client.test"
SPAM = "554 5.7.1 Message rejected as spam"
TOO_BIG = "552 5.3.4 Message too big"
DEAD = HostReply("550 5.1.1 No such user", "rcpt", recipient="dead*")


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


def declare(mesh, replies, recipients_max=10, main_max=0):
    """Declare two providers and a route for the author. Return a list that gets each transaction of `main`."""
    mesh.host("main", recipients_max=main_max or recipients_max, replies=[DEAD, *replies], reply_delay_s=0.2)
    mesh.host("spare", recipients_max=recipients_max, cost=5, reply_delay_s=0.2)
    mesh.host("store")
    mesh.relay("a", exits=["main", "spare", "store"])
    mesh.route("own", ["client.test"], ["store"])
    mesh.route("default", via=["main", "spare"])
    host = mesh._topology.hosts["main"]
    host.answer_envelope = Mock(wraps=host.answer_envelope)
    return host.answer_envelope.call_args_list


@pytest.mark.parametrize(
    ("first", "recipients_max", "transactions"),
    [([NEWS], 10, 1), (people(1, "dead"), 10, 1), (people(10, "dead"), 10, 2), ([NEWS], 1, 2)],
    ids=["another route", "a dead recipient", "a dead part", "single recipients"],
)
def test_a_verdict_holds_for_the_rest(mesh, first, recipients_max, transactions):
    offers = declare(mesh, [HostReply(SPAM, "dot")], recipients_max)
    mesh.send("a", [*first, *people(60)], at=1, sender=NEWS)
    mesh.run(20)
    assert (len(offers), count_readers(mesh), mesh.queued) == (transactions, 0, 0)


def test_after_a_later_verdict_the_rest_goes_to_no_other_provider(mesh):
    paused = HostReply("554 Sending paused for this account", "dot", recipient="reader*")
    declare(mesh, [HostReply(SPAM, "dot", recipient="late*"), paused])
    mesh.send("a", [*people(10, "early"), *people(10, "late"), *people(30)], at=1, sender=NEWS)
    mesh.run(20)
    assert count_readers(mesh) == 0
    mesh.answer("main")
    mesh.run(120)
    assert (count_readers(mesh), mesh.taken("a", "spare")) == (30, 0)


@pytest.mark.parametrize(
    ("stage", "first", "main_max"),
    [("dot", [], 10), ("dot", people(1, "dead"), 10), ("dot", [], 100), ("mail", [], 10)],
)
def test_the_rest_avoids_the_host_that_has_found_the_message_too_large(mesh, stage, first, main_max):
    offers = declare(mesh, [HostReply(TOO_BIG, stage)], main_max=main_max)
    mesh.send("a", [*first, *people(60)], at=1, sender=NEWS)
    mesh.run(30)
    assert (len(offers), count_readers(mesh)) == (1, 60)


def test_a_rest_that_another_host_is_taking_does_not_count_as_stuck(mesh):
    declare(mesh, [HostReply(TOO_BIG, "dot")])
    mesh.send("a", people(600), at=1, sender=NEWS)
    mesh.run(5)
    waits = [claim.delivery.wait for claim in mesh.relays["a"].unfinished()]
    assert {(len(wait.objections), wait.stuck_key) for wait in waits} == {(1, "")}


@pytest.mark.parametrize("reply", [SPAM, TOO_BIG])
@pytest.mark.parametrize("stage", ["rcpt", "dot"])
def test_one_mailbox_keeps_nobody_else_from_its_host(mesh, reply, stage):
    declare(mesh, [HostReply(reply, stage, recipient="picky*")], recipients_max=1)
    mesh.send("a", [*people(1, "picky"), *people(5)], at=1, sender=NEWS)
    mesh.run(20)
    assert (count_readers(mesh), mesh.taken("a", "main")) == (5, 5)


@pytest.mark.parametrize(("exits", "readers"), [(["main"], 20), (["main", "spare"], 29)])
def test_the_size_limit_of_a_mailbox_concerns_only_its_part(mesh, exits, readers):
    refusal = HostReply("552 5.2.3 Message too large for this recipient", "dot", recipient="picky*")
    mesh.host("main", recipients_max=10, replies=[refusal])
    mesh.host("spare", cost=5)
    mesh.relay("a", exits=exits)
    mesh.route("default", via=exits)
    mesh.send("a", [*people(1, "picky"), *people(29)], at=1, sender=NEWS)
    mesh.run(20)
    assert count_readers(mesh) == readers
    assert mesh.taken("a", "main") >= 2


def test_a_small_last_part_proves_nothing_against_one_that_met_a_cap(mesh):
    mesh.host("main", recipients_max=50, replies=[HostReply("550 Code 17", "dot", recipient="late*")])
    mesh.relay("a", exits=["main"])
    mesh.send("a", [*people(100), *people(50, "late"), *people(10, "last")], at=1, sender=NEWS)
    mesh.answer("main", at=40)
    mesh.run(200)
    assert (len(mesh.ledger.copies), mesh.bounced) == (160, 0)


@pytest.mark.release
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
    with Mesh(sample_s=0, queue=QueueSettings(copies=1, delay_notice_s=2400, lifetime_s=4000)) as mesh:
        mesh.host("main", recipients_max=2, replies=[HostReply("452 4.2.2 Mailbox full", "rcpt", recipient="full*")])
        mesh.relay("a", exits=["main"])
        pairs = zip(people(12), people(12, "full"), strict=True)
        mesh.send("a", [address for pair in pairs for address in pair], at=1, sender=NEWS)
        mesh.run(4100)
        assert mesh.queued == 0
        assert mesh.taken("a", "main") == 12 + 2
