"""A clock that is set is told from one that runs."""

from __future__ import annotations

import pytest

from smtp_edge.base.runtime.clock_steps import ClockSteps


@pytest.mark.parametrize(("clock_s", "step_s"), [(1005.0, 0.0), (1004.0, 0.0), (1035.0, 30.0), (-2595.0, -3600.0)])
def test_only_a_step_is_reported_and_only_once(clock_s: float, step_s: float) -> None:
    steps = ClockSteps(1000.0, 50.0)
    assert steps.read(clock_s, 55.0) == step_s
    assert steps.read(clock_s + 5, 60.0) == 0.0
