"""The notation of limits, and the time slots in which quotas are counted."""

import contextlib
from datetime import UTC, datetime

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from router.limits.limit import Limit, parse_limit


@pytest.mark.parametrize(
    ("text", "limit", "shown"),
    [
        ("14/second", Limit(count=14, period_s=1), "14/second"),
        ("30 messages per minute", Limit(count=30, period_s=60), "30/minute"),
        (" 10,000  Recipients / Day ", Limit(count=10_000, period_s=86_400, recipients=True), "10000 recipients/day"),
        ("500/15 minutes", Limit(count=500, period_s=900), "500/15 minutes"),
        ("2000/24 hours", Limit(count=2000, period_s=86_400), "2000/day"),
        ("50000/calendar month", Limit(count=50_000, period_s=31 * 86_400, calendar=True), "50000/calendar month"),
    ],
)
def test_a_limit_is_read_and_shown(text: str, limit: Limit, shown: str) -> None:
    assert (parse_limit(text), str(limit)) == (limit, shown)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (14, "write it like"),
        ("14/s", "write it like"),
        ("1.5/second", "write it like"),
        ("9" * 5000 + "/day", "write it like"),
        ("0/day", "drain it"),
        ("5/0 days", "from one second"),
        ("5/13 months", "366 days"),
        ("5/calendar week", "an hour, a day or a month"),
    ],
    ids=lambda value: str(value)[:20],
)
def test_a_wrong_limit_is_refused_with_advice(text: object, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        parse_limit(text)


WORDS = ["7", "1,000", "0", " ", "/", " per ", "recipients", "calendar ", "second", "hours", "month", "٣", "\n"]


@settings(max_examples=60)
@given(
    st.lists(st.sampled_from(WORDS), max_size=6).map("".join),
    st.builds(Limit, st.integers(1, 10**9), st.integers(1, 366 * 86_400), st.booleans()),
)
def test_any_text_is_read_or_refused_and_any_limit_survives_being_shown(text: str, limit: Limit) -> None:
    with contextlib.suppress(ValueError):
        parse_limit(text)
    assert parse_limit(str(limit)) == limit


def test_a_calendar_month_ends_on_its_real_last_day() -> None:
    limit, march = parse_limit("5/calendar month"), datetime(2027, 3, 1, tzinfo=UTC).timestamp()
    assert limit.slot(march - 28 * 86_400) in limit.counted_slots(march - 1)
    assert limit.slot(march - 1) not in limit.counted_slots(march)


def test_a_transaction_counts_once_or_with_its_recipients() -> None:
    assert Limit(count=9, period_s=1).cost(recipients=120) == 1
    assert Limit(count=9, period_s=1, recipients=True).cost(recipients=120) == 120
