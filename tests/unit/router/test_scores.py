"""Availability and reliability choose among the smart hosts."""

import pytest

from router.decision import OutcomeKind, RouteQuery, Unanswered
from router.health.reliability import Failure, Reliability
from router.reading import About, Reading, Stage, Step
from router.settings import BACKUP_COST
from router.waiting import NoHop
from tests.support.simulation.example_meshes import CLASS, peer
from tests.unit.router.scored_cluster import DEFERRED, HEALTHY, POOR, REPLY_LOST, ScoredCluster


def test_a_host_that_has_never_failed_has_full_scores_and_half_of_the_mail():
    cluster = ScoredCluster()
    assert cluster.send(50)[POOR] == 25
    assert (cluster.show().availability, cluster.show().reliability) == (1, 1)


@pytest.mark.parametrize("failure", [DEFERRED, REPLY_LOST, {"kind": OutcomeKind.DISCONNECTED}])
def test_an_unreliable_host_gets_one_message_in_25(failure):
    cluster = ScoredCluster()
    cluster.meet(failure)
    assert cluster.send(100) == {POOR: 4, HEALTHY: 96}


def test_a_host_that_was_down_gets_little_mail_at_first():
    cluster = ScoredCluster()
    cluster.attempt(kind=OutcomeKind.CONNECT_FAILED)
    cluster.wait(60)
    for _ in range(3):
        cluster.attempt()
    cluster.wait()
    assert cluster.show().reason == "its availability is only 78%"
    assert cluster.send(25)[POOR] == 1


def test_urgent_mail_tests_a_poor_host_last():
    cluster = ScoredCluster()
    cluster.meet(DEFERRED)
    assert cluster.send(40, urgent=True) == {HEALTHY: 40}
    assert cluster.send(1) == {POOR: 1}
    assert cluster.send(49, urgent=True)[POOR] == 1


@pytest.mark.parametrize(
    "failure",
    [
        DEFERRED | {"reading": Reading(About.HOST, Stage.RCPT, matched="greylisted")},
        DEFERRED | {"reading": Reading(About.RECIPIENT, Stage.RCPT)},
        DEFERRED | {"reading": Reading(About.CONTENT, Stage.DOT, permanent=True)},
        DEFERRED | {"reading": Reading(About.RATE, Stage.MAIL)},
        DEFERRED | {"domain": "dead.example"},
        REPLY_LOST | {"domain": "dead.example"},
        REPLY_LOST | {"message": "always the same"},
        REPLY_LOST | {"of_stranger": True},
    ],
)
def test_failures_that_the_mail_explains_do_not_lower_the_reliability(failure):
    cluster = ScoredCluster()
    cluster.meet(failure)
    assert cluster.show().reliability == 1


def test_one_dead_domain_does_not_add_up_over_the_nodes():
    cluster = ScoredCluster(3)
    cluster.meet(DEFERRED | {"domain": "dead.example"}, (0, 1, 2))
    assert cluster.show().reliability == 1


def test_failures_count_if_every_message_has_a_domain_of_its_own():
    cluster = ScoredCluster()
    for number in range(48):
        cluster.attempt(domain=f"d{number}.example", **{} if number % 5 else DEFERRED)
    assert cluster.show().reliability == pytest.approx(0.8)


def test_probes_do_not_raise_the_reliability():
    cluster = ScoredCluster()
    cluster.meet(DEFERRED)
    before = cluster.show().reliability
    cluster.attempt(probe=True)
    assert cluster.show().reliability == before


def test_a_node_that_has_sent_nothing_uses_and_shows_what_the_others_have_met():
    cluster = ScoredCluster(3)
    cluster.meet(DEFERRED, (1, 2))
    assert cluster.show().reason == "its reliability is only 82%, with the reports of other nodes"
    assert cluster.nodes[0].graphs.get(CLASS, cluster.now)[peer(1).id][POOR.id]["reliability"] == 0.818
    assert cluster.send(10) == {HEALTHY: 10}


def test_own_attempts_outweigh_the_reports():
    cluster = ScoredCluster(3)
    cluster.meet(DEFERRED, (1, 2))
    cluster.meet({}, count=200)
    assert cluster.show().reliability == pytest.approx(0.98, abs=0.005)


@pytest.mark.parametrize(("cost", "count"), [(0, 10), (10, 20)])
def test_one_bad_link_does_not_cost_a_host_the_mail_of_other_nodes(cost, count):
    cluster = ScoredCluster(3, cost=cost)
    cluster.meet({}, (1,), count=3)
    cluster.meet(REPLY_LOST, (2,))
    assert cluster.send(20)[POOR] == count


@pytest.mark.parametrize(
    ("failure", "one_in", "keys", "count"),
    [
        (REPLY_LOST, 10, {}, 2),
        (REPLY_LOST, 50, {}, 50),
        (DEFERRED, 3, {}, 50),
        (REPLY_LOST, 5, {"harm_outweighs_cost": False}, 50),
        (REPLY_LOST, 5, {"cost": BACKUP_COST}, 50),
        (REPLY_LOST, 5, {"share": 0.5}, 25),
    ],
)
def test_only_much_harm_moves_mail_to_a_costlier_host(failure, one_in, keys, count):
    cluster = ScoredCluster(**{"cost": 10} | keys)
    cluster.meet(failure, one_in=one_in, count=99)
    assert [host.better for host in cluster.nodes[0].dry_runs.list_yielding(cluster.now)] == [HEALTHY] * (count < 50)
    assert cluster.send(50)[POOR] == count


def test_a_host_does_not_yield_to_one_that_is_no_better():
    cluster = ScoredCluster(cost=10)
    cluster.meet(REPLY_LOST)
    cluster.meet(REPLY_LOST, hop=HEALTHY, one_in=8)
    assert cluster.send(20) == {POOR: 20}


@pytest.mark.slow
def test_one_outage_moves_no_mail_to_a_costlier_host_afterwards():
    cluster = ScoredCluster(6, cost=10)
    for index, node in enumerate(cluster.nodes):
        cluster.attempt(index)
        for number in range(3):
            node.begin(POOR, CLASS, cluster.now)
            node.note_unanswered(Unanswered(POOR, Step.DOT, cluster.now, message=str(number)), cluster.now)
    cluster.meet({}, range(6), count=1)
    assert cluster.send(20) == {POOR: 20}


def test_a_harmful_host_takes_late_mail_only_while_the_better_one_is_busy():
    cluster = ScoredCluster(cost=10)
    cluster.meet(REPLY_LOST)
    assert cluster.send(1, age_s=60) == {HEALTHY: 1}
    cluster.nodes[0].begin(HEALTHY, CLASS, cluster.now, count=20)
    assert isinstance(cluster.nodes[0].pick(RouteQuery(CLASS), cluster.now), NoHop)
    assert cluster.send(1, age_s=4) == {POOR: 1}


def test_a_harmful_host_takes_all_mail_if_it_is_alone():
    cluster = ScoredCluster(cost=10)
    cluster.meet(REPLY_LOST)
    cluster.nodes[0].orders.drain_hop(HEALTHY, "by an operator", cluster.now)
    assert cluster.nodes[0].dry_runs.list_yielding(cluster.now) == []
    assert cluster.send(20) == {POOR: 20}


@pytest.mark.slow
@pytest.mark.parametrize(("cost", "count"), [(0, 10), (10, 20)])
def test_a_host_has_its_part_back_within_15_minutes(cost, count):
    cluster = ScoredCluster(cost=cost)
    cluster.meet(REPLY_LOST, count=200)
    cluster.send(880)
    assert cluster.send(20)[POOR] == count


def test_a_host_that_loses_every_reply_for_longer_than_an_outage_harms_each_message():
    reliability = Reliability()
    domains = ("one.test", "other.test")
    for domain in domains:
        reliability.record_success(0, domain=domain)
    for now in range(100):
        reliability.record_failure(Failure.REPLY_LOST, now, domain=domains[now % 2])
    assert reliability.count(100).harms > 15


def test_failures_in_a_row_outweigh_a_long_record_until_an_attempt_succeeds():
    reliability = Reliability()
    reliability.record_success(0, 200)
    for _ in range(3):
        reliability.record_failure(Failure.HARMLESS, 0)
    assert reliability.estimate(0) < 0.85
    reliability.record_success(0)
    assert reliability.estimate(0) > 0.98
