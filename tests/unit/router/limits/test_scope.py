"""Relays find out whether a learned rate is for the account, and only then keep their mail from each other."""

import math

import pytest

from gossip.linkstate import LimitUse
from router.limits.learned import DOUBLING_MIN_S, LearnedRate
from router.limits.limiter import Ending, Limiter
from router.limits.scope import SPANS, RateScope
from tests.support.simulation.example_meshes import build, succeed
from tests.unit.router.limits.limited_hosts import A, limited, receive_uses, throttle

NOW = 100.0
NOTHING_SENT = LimitUse("host:a scope", refused_after=(0,) * SPANS, accepted_most=(0,) * SPANS)


def refused_after(count: int, within_s: float, others: int = 0, idle_s: float = 0.0) -> RateScope:
    """Return the counts of a relay that is refused after `count` evenly spaced messages, while `others` are open."""
    scope = RateScope("key", [NOW - idle_s - within_s * number / count for number in reversed(range(count))])
    scope.refuse(began=NOW, others=others, now=NOW)
    return scope


@pytest.mark.parametrize(
    ("busy", "other", "is_account"),
    [
        pytest.param(
            refused_after(count=20, within_s=1),
            refused_after(count=0, within_s=1),
            True,
            id="the other relay has sent nothing",
        ),
        pytest.param(
            refused_after(count=200, within_s=10),
            refused_after(count=60, within_s=60, idle_s=0.5),
            True,
            id="the other relay sends single messages",
        ),
        pytest.param(
            refused_after(count=8, within_s=1),
            refused_after(count=1, within_s=1, idle_s=0.1),
            False,
            id="the host allows no burst",
        ),
        pytest.param(
            refused_after(count=60, within_s=1),
            refused_after(count=20, within_s=1),
            False,
            id="a span may touch three periods",
        ),
        pytest.param(
            refused_after(count=200, within_s=2),
            refused_after(count=200, within_s=30),
            False,
            id="a long period is used up at different speeds",
        ),
        pytest.param(
            refused_after(count=1200, within_s=60),
            refused_after(count=20, within_s=1),
            False,
            id="a short period has been used up many times",
        ),
        pytest.param(
            refused_after(count=20, within_s=1),
            refused_after(count=0, within_s=1, others=20),
            False,
            id="the replies of a slow host are still to come",
        ),
    ],
)
def test_only_a_refusal_that_no_period_explains_shows_the_limit_of_an_account(
    busy: RateScope, other: RateScope, is_account: bool
) -> None:
    assert busy.judge([[], other.advertise()], now=NOW) == is_account


def test_the_finding_outlasts_the_report_of_the_other_relay_but_not_ten_minutes() -> None:
    scope = refused_after(count=20, within_s=1)
    assert [scope.judge([[], [NOTHING_SENT]], now=NOW) for _ in range(2)] == [True, False]
    scope.judge(machines=[[]], now=NOW + 599)
    assert scope.is_account
    scope.judge(machines=[[]], now=NOW + 601)
    assert (scope.is_account, scope.advertise()) == (False, [])


def test_the_refusal_of_a_worker_shows_nothing_if_another_at_its_address_has_sent_much() -> None:
    busy = refused_after(count=20, within_s=1)
    assert not busy.judge([[NOTHING_SENT]], now=NOW)
    assert not busy.judge([[], [NOTHING_SENT, *busy.advertise()]], now=NOW)
    assert busy.judge([[], [NOTHING_SENT, NOTHING_SENT]], now=NOW)


def test_a_report_with_other_spans_is_ignored() -> None:
    report = LimitUse("key", refused_after=(0,), accepted_most=(9,))
    assert not refused_after(count=20, within_s=1).judge([[], [report]], now=NOW)


def test_an_address_that_is_locked_out_shows_nothing_about_the_account() -> None:
    limiter = Limiter("host")
    limiter.scope = RateScope("key", [NOW] * 20)
    for second in range(80):
        limiter.end(Ending.RATE, began=NOW + second, now=NOW + second)
        limiter.judge_scope(machines=[[]], now=NOW + second)
    assert not limiter.is_of_account


def test_a_throttled_link_is_full_until_its_limit_is_found_to_be_the_accounts() -> None:
    engine = build(limited())
    (link,) = (it for it in engine.measured_links() if it.hop == A)
    for _ in range(20):
        succeed(engine, A, now=1.0)
    throttle(engine, now=1.5)
    engine.on_timer(now=1.5)
    assert link.is_full(now=1.5)
    assert [use.key for use in engine.load(now=1.5).limits] == ["host:a scope"]
    receive_uses(engine, [NOTHING_SENT], now=2.0)
    engine.on_timer(now=2.0)
    assert not link.is_full(now=2.0)


def learn(taken: int, *, disturbed_until: float = 0.0, account_count: int = 0) -> LearnedRate:
    """Return a rate after pauses that end in the seconds 1, 3 and 5, each followed by `taken` accepted messages."""
    rate = LearnedRate()
    rate.measure_again(disturbed_until, account_count)
    for second in (1, 3, 5):
        rate.refuse(began=second - 0.1, now=second - 0.1, sender="", long=False)
        for _ in range(taken):
            rate.accept(began=second, now=second, sender="")
    return rate


def test_no_rate_is_measured_while_the_other_nodes_finish_their_mail() -> None:
    assert [learn(taken=20, disturbed_until=until).rate for until in (3.0, 4.5)] == [10.25, math.inf]


@pytest.mark.parametrize(("account_count", "in_a_minute"), [(0, 12), (30, 30)])
def test_a_closed_minute_is_measured_with_the_burst_before_it(account_count: int, in_a_minute: int) -> None:
    rate = learn(taken=4, disturbed_until=6, account_count=account_count)
    for second in (5.5, 55):
        rate.refuse(began=second, now=second, sender="", long=False)
    rate.accept(began=61, now=61, sender="")
    assert 60 * rate.settled == pytest.approx(in_a_minute)


def test_the_count_of_an_account_outlasts_the_reports_of_the_other_nodes() -> None:
    scope = refused_after(count=10, within_s=9)
    scope.judge([[], refused_after(count=20, within_s=9).advertise()], NOW)
    scope.judge([[], [NOTHING_SENT]], NOW + 1)
    assert scope.account_count == 30


def test_a_refused_test_shows_that_the_host_does_more_than_space_messages() -> None:
    busy = refused_after(count=20, within_s=1)
    other = refused_after(count=2, within_s=0.2)
    assert not busy.judge([[], other.advertise()], now=NOW)
    other.refuse_test(began=NOW + 0.3, others=0)
    assert busy.judge([[], other.advertise()], now=NOW + 0.3)


def test_the_growth_slows_down_although_it_takes_several_pauses_to_undo_it() -> None:
    rate = learn(taken=20)
    for _ in range(100):
        rate.accept(began=14.0, now=14.0, sender="")
    for second in (14.2, 14.4, 14.6):
        rate.refuse(began=second - 0.1, now=second - 0.1, sender="", long=False)
        rate.accept(began=second, now=second, sender="")
    before = rate.rate
    rate.grow(now=14.6 + 2 * DOUBLING_MIN_S)
    assert rate.rate == pytest.approx(2 * before)


def test_the_rough_measurement_of_a_limit_per_minute_is_corrected_within_two_minutes() -> None:
    rate = LearnedRate()
    for second in (70, 140):  # the end of each pause is noticed ten seconds late
        rate.refuse(began=second - 1, now=second - 1, sender="", long=False)
        for _ in range(600):
            rate.accept(began=second, now=second, sender="")
    rate.grow(now=260.0)
    assert 10 < rate.rate < 12


def test_the_mean_with_other_relays_does_not_undo_a_decrease_that_they_have_not_heard_of() -> None:
    rate = learn(taken=20)
    lowered = rate.rate
    quicker = [LimitUse("host", rate_micro=12_000_000)]
    rate.merge_reports(quicker, now=5.5)
    assert rate.rate == lowered
    rate.merge_reports(quicker, now=6.5)
    assert rate.rate == (lowered + 12) / 2


@pytest.mark.parametrize(("is_of_account", "factor"), [(True, 3), (False, 1)])
def test_a_relay_takes_over_the_parts_of_an_accounts_rate_that_others_no_longer_use(
    is_of_account: bool, factor: int
) -> None:
    rate = learn(taken=20)
    rate.merge_reports([LimitUse("host")] * 2, now=5.0, is_of_account=is_of_account)
    before = rate.rate
    rate.merge_reports(others=[], now=5.0, is_of_account=is_of_account)
    assert rate.rate == pytest.approx(factor * before)


def test_a_relay_with_single_messages_does_not_lower_its_rate_to_their_number() -> None:
    rate = learn(taken=20)
    for second in range(10, 100, 5):
        rate.begin(now=second, idle_s=4.0)
        rate.refuse(began=second, now=second, sender="", long=False)
        rate.accept(began=second + 0.1, now=second + 0.1, sender="")
    assert rate.rate > 9


def test_the_finding_lasts_while_the_host_locks_the_account_out() -> None:
    limiter = Limiter("host")
    limiter.scope = refused_after(count=20, within_s=1)
    limiter.judge_scope([[], [NOTHING_SENT]], now=NOW)
    for second in (500, 505):
        limiter.end(Ending.RATE, began=NOW + second, now=NOW + second)
    limiter.judge_scope([[]], now=NOW + 700)
    assert limiter.is_of_account


def test_a_node_that_inherits_the_parts_of_others_drops_the_rate_that_it_has_learned_beside_them() -> None:
    engine = build(limited("30/second"))
    rate = learn(taken=20)
    engine.limits.limiters[A].rate = rate
    receive_uses(engine, [LimitUse("host:a 30/second", demand=30, part=20, accepted_percent=70)], now=5.0)
    assert rate.active
    receive_uses(engine, [], now=6.0)
    assert not rate.active
