"""Trouble keeps its severity while nobody could see it."""

import pytest
from msgspec.structs import replace

from gossip.status import MemberState, MemberStatus
from smtp_edge.control.health.judge import EFFECT_OF
from smtp_edge.features.notify.blind_spots import BlindSpots
from smtp_edge.features.notify.incidents import Alert, Incidents, SentNotice, Severity

CERTIFICATE = Alert("mail-certificate", "submission", Severity.WARNING, "", "b")
EXPIRED = replace(CERTIFICATE, severity=Severity.CRITICAL)
FILLING = Alert("low-headroom", "b", Severity.WARNING, "", "b")
FULL = Alert("overloaded", "b", Severity.CRITICAL, "", "b")
DOWN = Alert("exit-down", "ses", Severity.CRITICAL, "", "b", routes=("default",))
STOPPED = Alert("node-stopped", "b", Severity.WARNING, "", "a")


def look(state=MemberState.UP, alerts=(), name="b", **keys):
    """Return the blind spots of node a, if b has this state."""
    members = [MemberStatus("1", "a", MemberState.SELF, 0), MemberStatus("2", name, state, 0, **keys)]
    return BlindSpots(members, alerts, {"ses"})


AWAY = look(MemberState.UNREACHABLE)
CASES = {
    "its node runs": (CERTIFICATE, look(), False),
    "its node has crashed": (CERTIFICATE, AWAY, True),
    "its node reboots": (CERTIFICATE, look(MemberState.LEFT), True),
    "its node is revoked": (CERTIFICATE, look(MemberState.REVOKED), False),
    "its node is forgotten": (CERTIFICATE, look(name="c"), False),
    "its node takes no mail": (FILLING, look(alerts=[FULL]), True),
    "its worker takes no mail": (replace(FILLING, node="b-1"), look(alerts=[FULL], name="b-1", machine="b"), True),
    "another node takes no mail": (FILLING, look(alerts=[replace(FULL, subject="a", node="a")]), False),
    "a host of all nodes": (DOWN, AWAY, False),
    "a host of that node alone": (replace(DOWN, subject="own"), AWAY, True),
    "that node's link to a host": (replace(DOWN, cause="link-down", variant="to-host"), AWAY, True),
    "a link to that node": (replace(STOPPED, cause="link-down"), AWAY, True),
    "the mailbox": (replace(CERTIFICATE, cause="canary-mailbox", subject="canary"), AWAY, False),
    "slow mail at a host that is down": (replace(DOWN, cause="throttled"), look(alerts=[DOWN]), True),
    "late mail without a way out": (replace(FILLING, cause="mail-waits", subject="default"), look(alerts=[DOWN]), True),
    "a drain of a host whose node has stopped": (
        replace(DOWN, cause="host-drained"),
        look(alerts=[replace(STOPPED, routes=("default",))]),
        True,
    ),
    "a drain while other mail is stopped": (
        replace(DOWN, cause="host-drained"),
        look(alerts=[replace(STOPPED, routes=("news",))]),
        False,
    ),
    "mail that a host refuses at another node": (
        replace(STOPPED, cause="mail-refused", subject="a"),
        look(alerts=[replace(DOWN, cause="sender-refused")]),
        True,
    ),
    "a node that is still stopped": (STOPPED, look(MemberState.LEFT), True),
    "a node that was then drained": (STOPPED, look(MemberState.LEFT, is_draining=True), False),
    "a node that is back": (STOPPED, look(), False),
}


@pytest.mark.parametrize(("alert", "blind_spots", "is_hidden"), CASES.values(), ids=CASES)
def test_hidden_trouble(alert, blind_spots, is_hidden):
    assert blind_spots.hides(alert) is is_hidden


def test_each_finding_that_health_folds_into_another_is_hidden_by_it():
    for effect, causes in EFFECT_OF.items():
        for cause in causes:
            assert look(alerts=[replace(FILLING, cause=cause)]).hides(replace(FILLING, cause=effect)), (effect, cause)


def tell(*periods):
    """Play ten minutes with each of these blind spots, and return the cause and severity of each period's news."""
    incidents = Incidents()
    told = []
    for number, blind_spots in enumerate(periods):
        told.append([])
        for now_s in range(1000 + 600 * number, 1600 + 600 * number, 10):
            incidents.observe(blind_spots.alerts, (), now_s)
            incidents.settle({}, now_s, is_held=blind_spots.hides, can_pass=lambda _: True)
            news = list(incidents.list_news("chat", 0))
            incidents.record_told("chat", news, now_s)
            told[-1] += sorted(f"{item.alert.cause} {item.severity.name}" for item in news)
    return told


def test_a_disk_that_gets_fuller_and_then_crashes_its_node_is_over_only_when_the_node_is_well():
    assert tell(look(alerts=[FILLING]), look(alerts=[FULL]), AWAY, look()) == [
        ["low-headroom WARNING"],
        ["overloaded CRITICAL"],
        [],
        ["low-headroom NONE", "overloaded NONE"],
    ]


def test_the_lesser_trouble_of_another_node_is_no_improvement_while_the_worse_one_is_hidden():
    lesser = replace(CERTIFICATE, node="a")
    periods = [look(alerts=[lesser, EXPIRED]), look(MemberState.LEFT, [lesser]), look(alerts=[lesser])]
    assert tell(*periods) == [["mail-certificate CRITICAL"], [], ["mail-certificate WARNING"]]


def test_hidden_trouble_is_not_told_again_when_another_node_has_called_it_resolved():
    incidents = Incidents()
    for now_s in range(1000, 1300, 10):
        incidents.observe([CERTIFICATE] * (now_s < 1100), (), now_s)
        incidents.settle({}, now_s, is_held=AWAY.hides, can_pass=lambda _: True)
        if now_s == 1200:
            incidents.merge({CERTIFICATE.key: {"chat": SentNotice(1200, Severity.NONE, 1000, 1)}})
    assert list(incidents.list_news("chat", 0)) == []
