"""Which deferred mail the return of a hop wakes, and that early retries do not lengthen the later pauses."""

import random
from dataclasses import replace
from datetime import timedelta

import pytest

from router.reading import About, Reading, Stage
from router.waiting import Obstacle, WaitReason
from smtp_edge.config.own_classes import EXPANSION
from smtp_edge.config.settings import QueueSettings
from smtp_edge.core.queue.entry import QueuedDelivery
from smtp_edge.core.queue.retry_schedule import RetryPolicy
from smtp_edge.core.queue.wait import RefusalNote, Wait
from smtp_edge.core.queue.waking import BY_REASON, is_helped, may_wake_inherited
from smtp_edge.simulation import HostReply, Mesh
from tests.unit.smtp_edge.core.queue.builders import AT

ALL = "same exit peer"
AT_HOST_AND_MX = {
    About.RECIPIENT: ("same", "same"),
    About.CONTENT: ("same", "same"),
    About.SIZE: ("same", "same"),
    About.SENDER: (ALL, "same exit"),
    About.ACCOUNT: (ALL, "same exit"),
    About.ADDRESS: (ALL, ALL),
    About.RATE: (ALL, "same exit"),
    About.CONNECTIONS: (ALL, "same exit"),
    About.HOST: (ALL, "same exit"),
    About.UNKNOWN: (ALL, "same exit"),
}


def name_wakers(wait: Wait, last_hop: str = "host:a", class_id: str = "default") -> str:
    delivery = QueuedDelivery("Q1", 0, class_id, (), last_hop=last_hop, wait=wait)
    hops = {"same": last_hop, "exit": "host:b", "peer": "peer:c"}
    return " ".join(name for name, hop in hops.items() if is_helped(delivery, [hop]))


def defer(about: About, matched: str = "") -> Wait:
    return Wait(WaitReason.DEFERRED, refusal=RefusalNote(Reading(about, Stage.RCPT, matched=matched)))


def test_every_reason_to_wait_has_its_row() -> None:
    assert set(WaitReason) - BY_REASON.keys() == {"deferred", "answered", "ended", "taken over", "exported"}


def test_mail_without_a_hop_is_woken_whatever_deferred_it_earlier() -> None:
    reasons = (*(obstacle.reason for obstacle in Obstacle), WaitReason.ATTEMPT_FAILED)
    assert {name_wakers(defer(About.RECIPIENT).renew(reason, "")) for reason in reasons} == {ALL}
    assert name_wakers(defer(About.RECIPIENT), "peer:a") == ALL


@pytest.mark.parametrize("about", About)
def test_a_deferral_is_woken_by_what_it_was_about(about: About) -> None:
    assert (name_wakers(defer(about)), name_wakers(defer(about), "mx:example.net")) == AT_HOST_AND_MX[about]


def test_other_hops_do_not_use_up_the_failures_before_a_hold() -> None:
    assert name_wakers(Wait(WaitReason.OWN_FAULT, own_failures=1)) == ""
    assert name_wakers(Wait(WaitReason.NO_HOP, route_failures=1)) == ""
    assert name_wakers(Wait(WaitReason.ATTEMPT_FAILED), class_id=EXPANSION) == ""
    assert name_wakers(Wait(WaitReason.SINK_FAILED, sink_failures=1)) == "same"
    assert name_wakers(Wait(WaitReason.DEFERRED)) == "same exit"


GREYLISTED = defer(About.HOST, "greylist")
NO_MAILBOX = RefusalNote(Reading(About.RECIPIENT, Stage.RCPT, permanent=True))


@pytest.mark.parametrize(
    ("wait", "is_woken"),
    [
        (Wait(WaitReason.NO_PATH), True),
        (Wait(WaitReason.EXITS_REFUSE), True),
        (defer(About.HOST), True),
        (defer(About.SENDER), True),
        (defer(About.RECIPIENT), False),
        (defer(About.CONTENT), False),
        (GREYLISTED, False),
        (GREYLISTED.renew(WaitReason.ATTEMPT_FAILED, "421 greylisted"), False),
        (GREYLISTED.renew(WaitReason.NO_PATH, ""), True),
        (Wait(WaitReason.ATTEMPT_FAILED, refusal=NO_MAILBOX), False),
        (Wait(WaitReason.ATTEMPT_FAILED, refusal=replace(NO_MAILBOX, in_run=True)), True),
        (Wait(WaitReason.SINK_FAILED, sink_failures=1), False),
        (Wait(WaitReason.NO_PATH, sink_failures=1), False),
        (Wait(WaitReason.NO_HOP, route_failures=1), False),
        (Wait(WaitReason.OWN_FAULT, own_failures=1), False),
        (Wait(keeps_schedule=True), False),
    ],
)
def test_inherited_mail_is_woken_only_if_it_waits_for_its_hops(wait: Wait, is_woken: bool) -> None:
    assert may_wake_inherited(QueuedDelivery("Q1", 0, "default", (), last_hop="host:a", wait=wait)) is is_woken


def test_inherited_mail_whose_reply_was_lost_keeps_its_schedule() -> None:
    wait = Wait(WaitReason.ATTEMPT_FAILED)
    assert not may_wake_inherited(QueuedDelivery("Q1", 0, "default", (), wait=wait, in_doubt_hop="host:a"))


@pytest.mark.parametrize(("attempts", "age_s", "pause_s"), [(4, 70, 80), (20, 70, 80), (1, 9000, 10), (20, -5, 10)])
def test_the_pause_follows_the_age(attempts: int, age_s: int, pause_s: int) -> None:
    policy = RetryPolicy.from_settings(QueueSettings(copies=1))
    next_at = policy.next_attempt_at(attempts, AT - timedelta(seconds=age_s), AT, random.Random(1))
    assert 0.75 * pause_s <= (next_at - AT).total_seconds() <= pause_s


@pytest.mark.slow
def test_greylisted_mail_keeps_its_schedule_while_a_peer_restarts() -> None:
    with Mesh() as mesh:
        mesh.host("main", replies=[HostReply("450 4.2.0 Greylisted, try again later", "rcpt", recipient="ann@*")])
        mesh.relay("mx1", exits=["main"])
        mesh.relay("mx2")
        mesh.send("mx1", ["ann@example.net"], at=2)
        for number in range(6):
            mesh.kill("mx2", at=5 + 18 * number)
            mesh.restart("mx2", at=10 + 18 * number)
        mesh.answer("main", at=122)
        mesh.run(122)
        assert mesh.queued == 1
        assert mesh.run_until(lambda: mesh.delivered == 1, 130)
        node = mesh.relays["mx1"].node
        assert node is not None
        assert node.counters.deferred <= 5
