"""What a node tells after it has been alone, if no target could be reached meanwhile."""

import pytest

from gossip.status import MemberState, MemberStatus
from smtp_edge.features.notify.board import Board
from smtp_edge.features.notify.incidents import Alert, Incidents, SentNotice, Severity
from smtp_edge.features.notify.isolation import Isolation
from smtp_edge.features.notify.recovery_checks import SuccessCount

DOWN = Alert("exit-down", "ses", Severity.CRITICAL, "", "a")
PAUSED = Alert("exit-refusing", "ses", Severity.CRITICAL, "", "a")
LOST = Alert("node-unreachable", "b", Severity.WARNING, "", "a")
MISSED = [Board(told={"node:a": {"chat": SentNotice(1100, Severity.WARNING, 1000, 1)}})]


def play(alert, ends_at_s, *, peer=MemberState.UNREACHABLE, machine="", boards=MISSED, until_s=2500, has_failed=True):
    """Let a's peer be away from 1000 until 1600, and `alert` hold from 1000 on. Return the causes of the last news."""
    isolation = Isolation()
    incidents = Incidents()
    for now_s in range(1000, until_s, 10):
        members = [MemberStatus("1", "a", MemberState.SELF, 0, machine="a")]
        if peer is not None:
            members.append(MemberStatus("2", "b", peer if now_s < 1600 else MemberState.UP, 0, machine=machine))
        found = [alert] * (now_s < ends_at_s) + [LOST] * (peer is not None and now_s < 1600)
        isolation.observe(members, now_s)
        incidents.observe(isolation.select_alerts(found, incidents), ["ses"], now_s)
        passed = {item.check.id: [SuccessCount(item.check, 60)] for item in incidents.list_results()}
        incidents.settle(passed, now_s, is_held=lambda _: False, can_pass=lambda _: True)
        isolation.forget_untold(incidents, boards)
    news = isolation.select_news(list(incidents.list_news("chat", 0)), has_failed=has_failed)
    return sorted(item.alert.cause for item in news)


@pytest.mark.parametrize("ends_at_s", [1500, 1600, 1700])
def test_failures_to_connect_that_end_as_the_peers_return_are_forgotten(ends_at_s):
    assert play(DOWN, ends_at_s) == []


@pytest.mark.parametrize("ends_at_s", [1300, 1900, 9999], ids=["over before", "over later", "goes on"])
def test_the_survivor_of_two_tells_of_a_true_outage(ends_at_s):
    assert play(DOWN, ends_at_s, boards=[]) == ["exit-down", "node-unreachable"]


def test_a_single_node_forgets_nothing():
    assert play(DOWN, 1600, peer=None) == ["exit-down"]


@pytest.mark.parametrize("keys", [{"peer": MemberState.LEFT}, {"machine": "a"}], ids=["stopped", "its own worker"])
def test_these_absences_say_nothing_about_the_network(keys):
    assert "exit-down" in play(DOWN, 1600, **keys)


def test_a_refusal_is_not_forgotten():
    assert play(PAUSED, 1600) == ["exit-refusing"]


@pytest.mark.parametrize(("has_failed", "causes"), [(True, []), (False, ["exit-down"])])
def test_a_node_that_has_not_reached_a_target_first_tells_only_that_it_is_alone(has_failed, causes):
    assert play(DOWN, 9999, until_s=1500, has_failed=has_failed) == [*causes, "node-unreachable"]


def test_an_incident_whose_end_was_just_told_is_kept_so_that_the_others_learn_of_that():
    isolation = Isolation()
    own = MemberStatus("1", "a", MemberState.SELF, 0)
    for now_s, state in [(1000, MemberState.UNREACHABLE), (1600, MemberState.UP)]:
        isolation.observe([own, MemberStatus("2", "b", state, 0)], now_s)
    incidents = Incidents()
    incidents.observe([LOST], [], 1600)
    incidents.observe([], [], 1610)
    incidents.merge({LOST.key: {"chat": SentNotice(1670, Severity.NONE, 1000, 2)}})
    isolation.forget_untold(incidents, MISSED)
    assert list(incidents.by_key) == [LOST.key]
