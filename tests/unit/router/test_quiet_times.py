"""A host that is down gets no probes for 40 seconds after two minutes, and then rarely."""

import pytest

from router.health.quiet_times import QuietTimes


def list_beginnings(quiet: QuietTimes, since: int, until: int) -> list[float]:
    """Fail once a second outside the quiet times, and return when those begin."""
    beginnings = []
    for now in range(since, until):
        if now >= quiet.until:
            quiet.note_failure(since, now)
            beginnings += [now] * (now < quiet.until)
    return beginnings


def test_quiet_times_begin_after_two_minutes_and_become_rarer() -> None:
    assert list_beginnings(QuietTimes(), 0, 2000) == [120, 280, 600, 1240, 1880]


@pytest.mark.parametrize(("since", "beginning"), [(162, 162), (180, 300)])
def test_only_a_failure_just_after_a_quiet_time_begins_another_at_once(since: int, beginning: int) -> None:
    assert list_beginnings(QuietTimes(until=160), since, 310) == [beginning]


@pytest.mark.parametrize(("failing_since", "until"), [(60, 160), (75, 0)])
def test_a_node_follows_another_only_if_its_own_outage_is_no_short_one(failing_since: int, until: int) -> None:
    quiet = QuietTimes(until=0)
    quiet.join(failing_since, 120)
    quiet.join(failing_since, 121)
    assert quiet.until == until
