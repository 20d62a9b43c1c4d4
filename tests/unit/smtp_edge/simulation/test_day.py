"""A short day of `bench routing_day`: whatever breaks, every message arrives once."""

from __future__ import annotations

import pytest

from tests.bench.routing_day import Pace, play

HASTE = Pace(load_mps=6, every_s=12, lasts_s=(3, 40), quiet_s=30, lost_replies=0.1)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [2, 3], ids=["hosts", "relays and ways"])
def test_a_day_of_failures_loses_nothing_and_doubles_nothing_inside(seed: int) -> None:
    day = play(5, 0.05, seed, pace=HASTE)
    assert day.broken.total() >= 4
    assert day.accepted == day.delivered > 900
    assert (day.lost, day.queued, day.doubled_inside, day.revisits) == (0, 0, 0, 0)
    assert day.doubled <= day.flying
