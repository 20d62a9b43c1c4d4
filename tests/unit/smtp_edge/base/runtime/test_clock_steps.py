"""A clock that is set is told from one that runs."""

from datetime import UTC, datetime

import pytest

from smtp_edge.base.runtime import clock_steps


class NoMoreReadings(Exception):
    pass


@pytest.mark.parametrize(("clock_s", "reported"), [(5005, []), (5004, []), (5035, []), (4975, [30]), (1405, [3600])])
async def test_only_a_step_back_is_reported_and_only_once(
    monkeypatch: pytest.MonkeyPatch, clock_s: float, reported: list[float]
) -> None:
    monkeypatch.setattr(clock_steps, "CHECK_S", 0)
    readings, steps = [5000, clock_s, clock_s + 5], list[float]()

    def clock() -> datetime:
        if not readings:
            raise NoMoreReadings
        return datetime.fromtimestamp(readings.pop(0), UTC)

    async def on_set_back(step_s: float) -> None:
        steps.append(step_s)

    with pytest.raises(NoMoreReadings):
        await clock_steps.watch_clock(iter([50.0, 55.0, 60.0]).__next__, clock, on_set_back)
    assert steps == reported
