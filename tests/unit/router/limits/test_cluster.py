"""The routing engine keeps to limits, leaves a host whose quota is used up, and learns from refusals."""

from dataclasses import replace

import pytest

from gossip.linkstate import LimitUse, RevealedLimits, Snapshot
from router.decision import AttemptOutcome, HopState, OutcomeKind, RouteQuery
from router.limits.limit import Demand
from router.policy import RouteRule
from router.reading import About, Reading, Stage
from router.waiting import NoHop, Obstacle
from tests.support.simulation.example_meshes import CLASS, build, link, pick_hop, record, succeed
from tests.unit.router.limits.limited_hosts import BACKUP, A, B, limited, receive_uses, send_to, throttle


def test_the_timer_ends_the_gap_after_a_message() -> None:
    engine = build(limited("10/second"))
    engine.on_timer(now=1.0)
    succeed(engine, A, now=1.0)
    assert engine.pick(RouteQuery(CLASS), now=1.05) == NoHop(Obstacle.OVER_RATE)
    assert engine.limits.next_timer() == pytest.approx(1.081)
    assert engine.on_timer(now=1.09).slots_freed
    assert engine.limits.next_timer() is None
    assert pick_hop(engine, RouteQuery(CLASS), now=1.09) == A


def test_a_full_host_is_left_for_the_backup_until_it_has_room() -> None:
    engine = build(limited("2/hour"), BACKUP)
    for _ in range(2):
        assert pick_hop(engine, RouteQuery(CLASS), now=1.0) == A
        succeed(engine, A, now=1.0)
    assert pick_hop(engine, RouteQuery(CLASS), now=2.0) == B
    reasons = {item.hop: item.reason for item in engine.dry_runs.decide(RouteQuery(CLASS), now=2.0).candidates}
    assert reasons[A] == "its quota of 2/hour is used up; 2 of 2/hour used, begins to renew by 1970-01-01 01:01:00 UTC"
    assert not engine.on_timer(now=3599.0).recovered
    assert engine.on_timer(now=3661.0).recovered == (A,)
    assert pick_hop(engine, RouteQuery(CLASS), now=3661.0) == A


def test_a_message_waits_if_no_part_of_it_fits() -> None:
    engine = build(limited("10 recipients/day"))
    engine.begin(A, CLASS, now=1.0, recipients=9)
    assert engine.pick(RouteQuery(CLASS, recipients=4), now=1.0) == NoHop(Obstacle.OVER_QUOTA, closed=(A.id,))
    assert pick_hop(engine, RouteQuery(CLASS, recipients=1), now=1.0) == A


def test_urgent_mail_passes_when_only_the_reserve_is_left() -> None:
    engine = build(replace(limited("4/day"), urgent_reserve=0.25))
    for _ in range(3):
        succeed(engine, A, now=1.0)
    assert [pick_hop(engine, RouteQuery(CLASS, urgent=urgent), now=1.0) for urgent in (False, True)] == [None, A]


def test_a_moment_of_waiting_for_other_relays_does_not_open_the_backup() -> None:
    engine = build(limited("4/day"), BACKUP)
    receive_uses(engine, [LimitUse("host:a messages/day")], now=0.0)
    for _ in range(2):
        succeed(engine, A, now=1.0)
    assert engine.pick(RouteQuery(CLASS), now=1.0) == NoHop(Obstacle.OVER_RATE)


def test_a_relay_that_falls_silent_gets_its_equal_part_back() -> None:
    engine = build(limited("10/second"))
    (pace,) = engine.limits.limiters[A].paces
    engine.limits.limiters[A].note_waiting(count=100, now=1.0)
    receive_uses(engine, [LimitUse("host:a 10/second")], now=1.0)
    assert pace.part == 10
    engine.limits.limiters[A].note_waiting(count=100, now=10.0)
    engine.on_timer(now=10.0)
    assert pace.part == 5


def test_a_forgotten_relay_gives_up_its_part_of_a_quota() -> None:
    engine = build(limited("10 recipients/day"))
    receive_uses(engine, uses=[], now=0.0)
    assert engine.limits.count_recipients(A, Demand(8)) == 4
    engine.limits.set_forgotten({record(2).node_id})
    engine.on_timer(now=5.0)
    assert pick_hop(engine, RouteQuery(CLASS, recipients=8), now=5.0) == A
    assert engine.limits.count_recipients(A, Demand(8)) == 8


def test_a_reload_keeps_the_counts_of_quotas_and_drops_what_was_learned() -> None:
    engine = build(limited("2/day"))
    succeed(engine, A, now=1.0)
    throttle(engine, now=2.0)
    assert engine.pick(RouteQuery(CLASS), now=2.0) == NoHop(Obstacle.OVER_RATE)
    for exit_hop in (limited(), limited("3/day")):
        engine.limits.configure([exit_hop], now=2.0)
    assert pick_hop(engine, RouteQuery(CLASS), now=2.0) == A
    assert engine.limits.describe(A) == "1 of 3/day used"


def test_a_quota_that_is_removed_during_an_attempt_does_not_hold_its_room_for_ever() -> None:
    engine = build(limited("1/hour"))
    engine.begin(A, CLASS, now=1.0)
    engine.limits.configure([limited()], now=1.0)
    engine.record(AttemptOutcome(A, OutcomeKind.ACCEPTED, began=1.0, latency_s=0.1), CLASS, now=1.1)
    engine.limits.configure([limited("1/hour")], now=2.0)
    assert pick_hop(engine, RouteQuery(CLASS), now=2.0) is None
    engine.on_timer(now=3661.0)
    assert pick_hop(engine, RouteQuery(CLASS), now=3661.0) == A


def test_a_passing_refusal_leaves_no_limiter_behind() -> None:
    engine = build(limited())
    throttle(engine, now=1.0)
    succeed(engine, A, now=2.0)
    engine.on_timer(now=100.0)
    assert not engine.limits


def test_throttling_with_421_is_no_failure_of_the_host() -> None:
    engine = build(limited())
    for second in range(1, 30):
        throttle(engine, now=second, kind=OutcomeKind.HOP_TEMPFAIL)
    assert engine.adjacency.state_of(A) is HopState.UP


@pytest.mark.parametrize(
    ("reading", "is_limit"),
    [
        (Reading(About.UNKNOWN, Stage.MAIL), True),
        (Reading(About.UNKNOWN, Stage.RCPT), False),
        (Reading(About.UNKNOWN, Stage.DOT, permanent=True), False),
        (Reading(About.RECIPIENT, Stage.RCPT), False),
        (Reading(About.SENDER, Stage.MAIL), False),
        (Reading(About.CONNECTIONS, Stage.MAIL, per_session=True), False),
    ],
)
def test_refusals_with_a_reason_of_their_own_show_no_limit(reading: Reading, is_limit: bool) -> None:
    engine = build(limited())
    succeed(engine, A, now=1.0)
    for _ in range(10):
        throttle(engine, now=3.0, reading=reading)
    assert (A in engine.limits.limiters and engine.limits.limiters[A].rate.active) == is_limit


def test_a_refused_session_shows_how_many_connections_there_may_be() -> None:
    engine = build(limited())
    succeed(engine, A, now=1.0)
    for _ in range(4):
        engine.begin(A, CLASS, now=2.0)
    refused = AttemptOutcome(A, OutcomeKind.HOP_TEMPFAIL, began=2.0, reading=Reading(About.HOST, Stage.CONNECT))
    assert engine.record(refused, CLASS, now=2.1).limits_changed
    engine.on_timer(now=2.2)
    assert engine.limits.describe(A) == "learned limits: 3 connections"
    assert not engine.limits.limiters[A].free_slots(now=2.2)


def test_a_learned_limit_on_connections_is_dropped_when_it_passes_the_configured_one() -> None:
    engine = build(replace(limited(), window_max=3))
    succeed(engine, A, now=1.0)
    for _ in range(3):
        engine.begin(A, CLASS, now=1.0)
    throttle(engine, now=2.0, reading=Reading(About.CONNECTIONS, Stage.DOT))
    engine.on_timer(now=2.5)
    assert engine.limits.describe(A) == "learned limits: 3 connections"
    engine.on_timer(now=5.0)
    assert engine.limits.describe(A) == ""


def test_a_limit_on_recipients_is_taken_from_other_relays_and_forgotten_after_a_day() -> None:
    engine = build(limited())
    advertised = replace(link(A), revealed=RevealedLimits(recipients_max=50))
    assert engine.apply(Snapshot("s", (record(2, [advertised]),)), now=1.0).limits_changed
    assert engine.limits.recipients_known() == {"host:a": 50}
    assert not any(item.revealed.recipients_max for item in engine.links(now=1.0)), "or nobody would ever forget it"
    assert engine.on_timer(now=86_402.0).limits_changed
    assert engine.limits.recipients_known() == {}


def test_a_deferred_attempt_at_the_last_of_a_quota_does_not_make_all_mail_due() -> None:
    engine = build(limited("1/hour"))
    engine.begin(A, CLASS, now=1.0)
    assert engine.pick(RouteQuery(CLASS), now=1.0) == NoHop(Obstacle.OVER_QUOTA)
    engine.on_timer(now=1.0)
    engine.record(AttemptOutcome(A, OutcomeKind.MESSAGE_REFUSED, began=1.0, reason="450 greylisted"), CLASS, now=1.5)
    assert not engine.on_timer(now=2.0).recovered


def test_a_deferred_attempt_of_another_relay_does_not_make_all_mail_due() -> None:
    engine = build(limited("1/hour"))
    receive_uses(engine, [LimitUse("host:a messages/hour", pending=1)], now=1.0)
    assert engine.pick(RouteQuery(CLASS), now=1.0) == NoHop(Obstacle.OVER_QUOTA)
    engine.on_timer(now=1.0)
    receive_uses(engine, [LimitUse("host:a messages/hour")], now=1.5)
    assert not engine.on_timer(now=2.0).recovered


def test_a_message_whose_recipients_did_not_fit_is_due_when_there_is_room() -> None:
    engine = build(limited("10 recipients/hour"))
    send_to(engine, recipients=9, now=1.0)
    assert engine.pick(RouteQuery(CLASS, recipients=7), now=2.0) == NoHop(Obstacle.OVER_QUOTA, closed=(A.id,))
    assert [engine.on_timer(now).recovered for now in (3.0, 3599.0, 3661.0, 3662.0)] == [(), (), (A,), ()]


def test_urgent_mail_is_due_when_only_the_reserve_has_room_again() -> None:
    engine = build(replace(limited("4 recipients/hour"), urgent_reserve=0.25))
    send_to(engine, recipients=1, now=1.0)
    engine.on_timer(now=1800.0)
    send_to(engine, recipients=3, now=1800.0)
    assert engine.pick(RouteQuery(CLASS, urgent=True), now=1801.0) == NoHop(Obstacle.OVER_QUOTA)
    assert [engine.on_timer(now).recovered for now in (1802.0, 3661.0)] == [(), (A,)]


@pytest.mark.parametrize("sent", [9, 10])
@pytest.mark.parametrize("limits", [(), ("20 recipients/day",)])
def test_a_reload_that_removes_or_raises_a_quota_makes_its_mail_due(sent: int, limits: tuple[str, ...]) -> None:
    rules = [RouteRule(CLASS, ("*",), ("a",))]
    engine = build(limited("10 recipients/day"))
    assert not engine.reconfigure(rules, [limited("10 recipients/day")], now=0.0).woken
    send_to(engine, sent, now=1.0)
    assert engine.pick(RouteQuery(CLASS, recipients=7), now=2.0) == NoHop(Obstacle.OVER_QUOTA, closed=(A.id,))
    engine.on_timer(now=2.0)
    assert engine.reconfigure(rules, [limited(*limits)], now=3.0).woken == (CLASS,)


def test_the_longest_of_two_used_up_quotas_is_named() -> None:
    engine = build(limited("1/hour", "1/day"))
    succeed(engine, A, now=1.0)
    (candidate,) = engine.dry_runs.decide(RouteQuery(CLASS), now=2.0).candidates
    assert candidate.reason.startswith("its quota of 1/day is used up")
