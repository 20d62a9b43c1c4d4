"""A short day of `bench routing_day`: whatever breaks, every message arrives once."""

import pytest

from tests.bench.fault_trials.routing_day import Pace, play
from tests.long_form import FULL, for_release

HOURS = 0.05 if FULL else 0.03
HASTE = Pace(load_mps=6 if FULL else 2, every_s=12, lasts_s=(3, 40), quiet_s=30, lost_replies=0.1)


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.parametrize("seed", [*for_release(2), 3], ids=["hosts", "relays and ways"])
def test_a_day_of_failures_loses_nothing_and_doubles_nothing_inside(seed: int) -> None:
    day = play(5, HOURS, seed, pace=HASTE)
    assert day.broken.total() >= 4
    assert day.accepted == day.delivered > 3000 * HOURS * HASTE.load_mps
    assert (day.lost, day.queued, day.doubled_inside, day.revisits) == (0, 0, 0, 0)
    assert day.doubled <= day.flying
