"""The rate of a smart host, in arithmetic."""

import random
import statistics

import pytest

from smtp_edge.testing.service_rate import ServiceRate


def test_an_idle_host_answers_after_one_turn() -> None:
    assert ServiceRate(20, workers=4).take(100.0) == pytest.approx(100.2)


def test_varying_reply_times_keep_the_mean() -> None:
    pace = ServiceRate(2000 / 0.2, workers=2000, spread=0.45, rng=random.Random(1))
    times_s = sorted(pace.take(0.0) for _ in range(2000))
    assert statistics.fmean(times_s) == pytest.approx(0.2, rel=0.03)
    assert (times_s[100], times_s[1900]) == pytest.approx((0.086, 0.38), rel=0.1)


def test_workers_take_their_turns_side_by_side() -> None:
    pace = ServiceRate(20, workers=2)
    assert [pace.take(0.0), pace.take(0.0)] == [pytest.approx(0.1), pytest.approx(0.1)]


def test_idleness_saves_nothing_up() -> None:
    pace = ServiceRate(10, workers=1)
    ends_at = pace.take(0.0)
    assert ends_at is not None
    pace.give_back(ends_at, ends_at)
    assert pace.take(50.0) == pytest.approx(50.1)


def test_a_late_timer_costs_no_rate_while_work_waits() -> None:
    pace = ServiceRate(10, workers=1)
    ends_at = pace.take(0.0)
    assert ends_at is not None
    pace.give_back(ends_at, 0.13)
    assert pace.take(0.05) == pytest.approx(0.2)


def test_a_stalled_client_costs_its_own_time_only() -> None:
    pace = ServiceRate(10, workers=1)
    ends_at = pace.take(0.0)
    assert ends_at is not None
    pace.give_back(ends_at, 7.0)
    assert pace.take(0.05) == pytest.approx(7.1)


def test_a_pace_of_nothing_is_an_error() -> None:
    with pytest.raises(ValueError, match="positive rate"):
        ServiceRate(0, workers=1)
