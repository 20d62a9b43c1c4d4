"""What is said to be new is new: nothing that came before, nor what an earlier process may have."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.core.queue.cut_through import INACCURATE_S, KEPT_S, RecentTransfers

STEP = st.tuples(st.floats(0, 3 * KEPT_S), st.integers(0, 5))


@pytest.mark.slow
@given(st.lists(STEP, max_size=60))
def test_a_repeat_is_never_taken_for_the_first(steps: list[tuple[float, int]]) -> None:
    """Messages that were made at some time, and are sent again and again, with their age in whole seconds."""
    now, born, seen = 0.0, dict[int, float](), set[int]()
    recent = RecentTransfers(now)
    for pause_s, number in steps:
        now += pause_s
        first = recent.add(f"n/{number}", int(now - born.setdefault(number, now)), now)
        assert not (first and number in seen)
        seen.add(number)


def test_fresh_mail_is_new_once_the_process_has_run_for_a_moment() -> None:
    recent = RecentTransfers(0)
    assert not recent.add("a", 0, INACCURATE_S / 2)
    assert recent.add("b", 0, INACCURATE_S * 2)
    assert not recent.add("b", 0, INACCURATE_S * 2)
    assert not recent.add("c", KEPT_S, 100 * KEPT_S), "its first transfer may be forgotten"
