"""All routes and nodes contribute to the doubt about a smart host's refusals."""

from dataclasses import replace

import pytest

from gossip.linkstate import ClassRefusal, RefusalCounts, Urgency
from gossip.protocol.advertised import urgency_of
from gossip.wire.payloads import check_link
from router.health.live_peers import LivePeer
from router.health.streaks import Refusal
from router.health.suspensions import EnvelopeKey, Suspensions
from router.reading import About, Reading, Stage
from tests.support.simulation.example_meshes import host, link, record

MAIN = host("main")
ACCOUNT = Reading(About.ACCOUNT, Stage.DOT, permanent=True)


def build_refusal(number, now, reading=ACCOUNT):
    return Refusal(f"m{number}", "news@example.org", reading, "550 no", now)


def refuse(node, count, now, reading=ACCOUNT):
    for number in range(count):
        node.note_refused(MAIN, "letters", build_refusal(number, now, reading), now)


def accept_code(node, now):
    assert node.tracks_acceptances(MAIN, "codes")
    node.note_accepted(MAIN, "codes", EnvelopeKey("login@example.org"), now, now)


def doubts_code(node, now, reading=ACCOUNT):
    return node.gather_evidence(MAIN, "codes", build_refusal(99, now, reading), now).is_in_burst


def tell(node, other, now):
    node.on_timer(now)
    (advertised,) = node.bursts.advertise((link(MAIN),))
    other.merge_reports([LivePeer(record(1, [check_link(advertised)]), "a")], lambda _: True, now)
    return advertised.refusal_counts


def test_refusals_on_one_route_cast_doubt_on_those_of_another():
    node = Suspensions()
    refuse(node, 3, 10)
    assert doubts_code(node, 5000)
    accept_code(node, 20)
    assert (doubts_code(node, 60), doubts_code(node, 80)) == (True, False)


@pytest.mark.parametrize(
    "reading",
    [
        replace(ACCOUNT, about=About.RECIPIENT),
        replace(ACCOUNT, permanent=False),
        replace(ACCOUNT, of_stranger=True),
        replace(ACCOUNT, about=About.HOST, from_destination=True),
    ],
)
def test_other_refusals_neither_cast_doubt_nor_are_doubted(reading):
    node = Suspensions()
    refuse(node, 3, 10, reading)
    assert not doubts_code(node, 11)
    refuse(node, 3, 12)
    assert not doubts_code(node, 13, reading)


def test_the_refusals_of_several_nodes_add_up_and_count_once():
    a = Suspensions()
    b = Suspensions()
    refuse(a, 1, 10)
    refuse(b, 1, 10)
    assert [tell(a, b, now) for now in (11, 15, 20)] == [RefusalCounts(refused=1)] * 3
    assert not doubts_code(b, 21)
    refuse(a, 1, 22)
    tell(a, b, 23)
    assert doubts_code(b, 24)


def test_a_refusal_that_is_taken_back_at_one_node_is_doubted_at_another_for_an_hour():
    a = Suspensions()
    b = Suspensions()
    a.note_refuted(MAIN, "letters", build_refusal(1, 0), 10)
    tell(a, b, 11)
    assert (doubts_code(b, 3600), doubts_code(b, 3700)) == (True, False)


def test_a_new_refusal_skips_the_pause_between_advertisements():
    assert urgency_of([link(MAIN)], [replace(link(MAIN), refusal_counts=RefusalCounts(1))]) is Urgency.DEGRADE


def test_a_suspension_does_not_wait_behind_the_counts_of_its_refusals():
    suspended = replace(link(MAIN), refusals=(ClassRefusal("letters", "account", "550 no"),))
    assert urgency_of([link(MAIN)], [suspended]) is Urgency.WITHDRAW


@pytest.mark.parametrize(("earlier_s", "is_isolated"), [(5, False), (20, True)])
def test_a_typo_has_company_only_while_another_refusal_awaits_its_retry(earlier_s, is_isolated):
    node = Suspensions()
    refuse(node, 1, 100 - earlier_s)
    accept_code(node, 99)
    refuse(node, 1, 100)
    assert node.gather_evidence(MAIN, "letters", build_refusal(0, 100), 110).is_isolated is is_isolated


def test_a_node_that_starts_later_learns_only_of_the_last_hour():
    a = Suspensions()
    refuse(a, 3, 10)
    soon = Suspensions()
    late = Suspensions()
    assert (tell(a, soon, 3000), tell(a, late, 4000)) == (RefusalCounts(refused=3), None)
    assert (doubts_code(soon, 4000), doubts_code(late, 4000)) == (True, False)


def test_the_refusals_of_a_restarted_node_count_although_its_counts_have_fallen():
    before = Suspensions()
    b = Suspensions()
    refuse(before, 5, 10)
    tell(before, b, 11)
    accept_code(b, 20)
    restarted = Suspensions()
    refuse(restarted, 3, 500)
    tell(restarted, b, 501)
    assert doubts_code(b, 502)
