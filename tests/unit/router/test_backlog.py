"""The backlogs of a relay and of the others, and the rates at which clients submit mail."""

import itertools
import random
import statistics
from dataclasses import replace

import pytest

from gossip.linkstate import ClassLoad, Load
from router.choice.load.backlog import Backlogs
from tests.support.simulation.example_meshes import node_id, record


def test_the_total_of_a_class_adds_the_latest_loads_of_the_relays_that_are_left() -> None:
    backlogs = Backlogs()
    backlogs.set_own("x", count=5)
    others = [
        replace(record(n), load=Load(classes=(ClassLoad("x", 10 * n, oldest_s=0, exit_mmps=2000),))) for n in (2, 3)
    ]
    backlogs.update_peers(others)
    assert (backlogs.sum_cluster("x", now=0), backlogs.get_peer_load(node_id(3), "x").backlog_count) == ((55, 4.0), 30)
    backlogs.update_peers([record(2)])
    assert (backlogs.sum_cluster("x", now=0), backlogs.get_peer_load(node_id(3), "x").backlog_count) == ((5, 0.0), 0)


def test_classes_without_mail_are_neither_advertised_nor_remembered() -> None:
    backlogs = Backlogs()
    for name, count in (("x", 3), ("a", 1), ("x", 0), ("never", 0)):
        backlogs.set_own(name, count)
    backlogs.track_traffic("x").delivered.add(count=3, now=0)
    assert backlogs.advertise(now=60, ages_s={}) == (ClassLoad("a", backlog_count=1, oldest_s=0, waiting_count=1),)
    assert (backlogs.count_stored("x"), backlogs.list_active()) == (0, {"a"})


def advertised_mps(backlogs: Backlogs) -> float:
    return sum(entry.ingress_mmps for entry in backlogs.advertise(now=0, ages_s={})) / 1000


def arrive(backlogs: Backlogs, since: int, until: int, rate_mps: float, rng: random.Random) -> list[float]:
    """Report random arrivals for some seconds, and return the advertised rate at the end of each."""
    seen = []
    for second in range(since, until):
        gaps = itertools.accumulate(rng.expovariate(rate_mps) for _ in range(int(10 * rate_mps) + 20))
        backlogs.note_submissions({"x": sum(gap < 1 for gap in gaps)}, now=second + 1)
        seen.append(advertised_mps(backlogs))
    return seen


@pytest.mark.slow
@pytest.mark.parametrize("rate_mps", [2, 10, 40])
def test_a_constant_load_is_advertised_at_its_rate(rate_mps: float) -> None:
    for seed in range(10):
        backlogs = Backlogs()
        backlogs.note_submissions(counts={}, now=0)
        seen = arrive(backlogs, since=0, until=120, rate_mps=rate_mps, rng=random.Random(seed))
        assert statistics.fmean(seen[20:]) == pytest.approx(rate_mps, rel=0.2)


@pytest.mark.parametrize(("before", "after"), [(10, 30), (30, 10), (5, 0.001)])
def test_a_change_of_load_is_advertised_within_seconds(before: float, after: float) -> None:
    backlogs = Backlogs()
    backlogs.note_submissions(counts={}, now=0)
    rng = random.Random(1)
    arrive(backlogs, since=0, until=60, rate_mps=before, rng=rng)
    seen = arrive(backlogs, since=60, until=70, rate_mps=after, rng=rng)
    assert abs(seen[-1] - after) < 0.45 * abs(before - after)


def test_one_message_after_a_long_silence_is_not_advertised_as_load() -> None:
    backlogs = Backlogs()
    for second in range(300):
        backlogs.note_submissions(counts={}, now=second)
    backlogs.note_submissions({"x": 1}, now=300)
    assert backlogs.advertise(now=0, ages_s={}) == ()


def test_a_negligible_load_is_not_advertised_and_is_then_forgotten() -> None:
    backlogs = Backlogs()
    backlogs.note_submissions(counts={}, now=0)
    backlogs.note_submissions({"x": 1}, now=1)
    assert advertised_mps(backlogs) == 1
    for second in range(2, 200):
        backlogs.note_submissions(counts={}, now=second)
    assert backlogs.advertise(now=0, ages_s={}) == ()
