"""The routing engine obeys the pauses that a provider's API asks for, and the limits that it reports."""

from router.decision import AttemptOutcome, OutcomeKind, RouteQuery
from router.engine import RoutingEngine
from router.limits.limit import parse_limit
from tests.support.simulation.example_meshes import CLASS, build, pick_hop, succeed
from tests.unit.router.limits.limited_hosts import BACKUP, TOO_FAST, A, B, limited


def ask_to_wait(engine: RoutingEngine, wait_s: float, kind: OutcomeKind = OutcomeKind.MESSAGE_REFUSED) -> None:
    engine.record(
        AttemptOutcome(A, kind, began=1.0, reason="429", reading=TOO_FAST, retry_after_s=wait_s), CLASS, now=1.0
    )


def pick(engine: RoutingEngine, now: float) -> object:
    engine.on_timer(now)
    return pick_hop(engine, RouteQuery(CLASS), now)


def test_no_message_begins_before_the_end_of_the_wait_whatever_the_open_attempts_get() -> None:
    engine = build(limited(), BACKUP)
    for _ in range(3):
        engine.begin(A, CLASS, now=1.0)
    ask_to_wait(engine, wait_s=30.0)
    ask_to_wait(engine, wait_s=0.0)
    engine.record(AttemptOutcome(A, OutcomeKind.ACCEPTED, began=1.1), CLASS, now=1.2)
    assert [pick(engine, now) for now in (2.0, 30.9, 31.1)] == [None, None, A]


def test_a_long_wait_opens_the_backup() -> None:
    engine = build(limited(), BACKUP)
    engine.begin(A, CLASS, now=1.0)
    ask_to_wait(engine, wait_s=600.0)
    assert [pick(engine, now) for now in (2.0, 600.0, 602.0)] == [B, B, A]


def test_a_wait_counts_although_earlier_recipients_of_the_message_were_accepted() -> None:
    engine = build(limited())
    engine.begin(A, CLASS, now=1.0)
    ask_to_wait(engine, wait_s=30.0, kind=OutcomeKind.ACCEPTED)
    assert [pick(engine, now) for now in (2.0, 30.0)] == [None, None]
    assert "asked for a pause, of which 1 s" in engine.limits.limiters[A].explain(now=30.0)
    assert pick(engine, now=31.1) == A


def test_a_reported_quota_applies_beside_the_configured_limits_until_it_is_withdrawn() -> None:
    item = limited("100/hour")
    engine, quota = build(item, BACKUP), (parse_limit("1 recipient/day"),)
    assert [engine.limits.report(A, quota, now=0.0) for _ in range(2)] == [True, False]
    succeed(engine, A, now=1.0)
    engine.limits.configure([item, BACKUP], now=2.0)
    spent = "1 of 1 recipients/day used, begins to renew by 1970-01-02 00:24:00 UTC"
    assert engine.limits.describe(A) == f"1 of 100/hour used; {spent}"
    assert pick(engine, now=3.0) == B
    engine.limits.report(A, limits=(), now=4.0)
    assert pick(engine, now=4.0) == A
