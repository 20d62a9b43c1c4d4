"""The router at work: shares, failures and transfers in the small world."""

import pytest

from router.decision import HopState, RouteQuery
from tests.long_form import FULL
from tests.support.simulation.example_meshes import CLASS, World

RATES = {"a": 20.0, "b": 40.0, "c": 80.0}
ALL = ("a", "b", "c")


def three_relays(load_mps: float, *, until: float = 40, seed: int = 1) -> World:
    world = World([ALL, ALL, ALL], RATES, seed=seed)
    for relay in range(3):
        world.offer(relay, rate_mps=load_mps / 3, until=until)
    return world


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2, 3] if FULL else [1])
def test_shares_find_the_capacities_without_configured_weights(seed: int) -> None:
    world = three_relays(load_mps=126, seed=seed)
    world.run(until=40)
    shares = world.shares(start=5, end=40)
    assert shares["a"] == pytest.approx(1 / 7, abs=0.03)
    assert shares["b"] == pytest.approx(2 / 7, abs=0.04)
    assert shares["c"] == pytest.approx(4 / 7, abs=0.05)


@pytest.mark.slow
def test_nothing_starves_at_nine_tenths_of_the_capacity() -> None:
    world = three_relays(load_mps=126)
    world.run(until=45)
    assert world.throughput(start=5, end=40) == pytest.approx(126, rel=0.08)
    assert world.waiting() == 0


@pytest.mark.slow
def test_low_load_needs_no_transfers() -> None:
    world = three_relays(load_mps=30)
    world.run(until=45)
    assert world.transfers == 0
    assert world.waiting() == 0


@pytest.mark.slow
def test_overload_is_not_passed_to_and_fro() -> None:
    world = three_relays(load_mps=200)
    world.run(until=40)
    assert world.transfers < 0.05 * len(world.delivered)
    assert world.throughput(start=10, end=40) == pytest.approx(140, rel=0.05)


@pytest.mark.slow
def test_a_dead_host_is_left_by_every_relay_and_taken_up_again() -> None:
    world = three_relays(load_mps=55, until=60)
    world.at(when=20, action=lambda: world.dead.add("c"))
    world.at(when=30, action=lambda: world.dead.discard("c"))
    world.run(until=65)
    changes = [(when, relay) for when, relay, change in world.transitions if change.after is HopState.DOWN]
    down_at = {relay: when for when, relay in reversed(changes)}
    assert len(down_at) == 3
    assert max(down_at.values()) < 20.51, "by its own attempt, or by a probe after two rounds of gossip"
    assert not [when for when, relay, hop in world.attempts if hop.name == "c" and down_at[relay] < when < 30]
    opened = [when for when, _, change in world.transitions if change.after is HopState.UP and when > 30]
    assert len(opened) == 3
    assert max(opened) < 36
    assert world.slots_taken() == 0
    assert world.shares(start=21, end=30)["c"] == 0
    assert world.shares(start=45, end=60)["c"] > 0.15
    assert world.waiting() == 0


@pytest.mark.slow
def test_a_relay_without_living_exits_sends_through_its_peers() -> None:
    world = World([("a",), ("b",)], {"a": 50.0, "b": 50.0})
    world.dead.add("a")
    world.offer(relay=0, rate_mps=20, until=20)
    world.run(until=25)
    assert world.waiting() == 0
    assert world.shares(start=0, end=25)["b"] == 1
    assert world.revisits == 0


@pytest.mark.slow
def test_a_lopsided_load_uses_the_exits_of_the_other_relays() -> None:
    world = World([("a",), ("b",), ("c",)], {"a": 30.0, "b": 30.0, "c": 30.0})
    world.offer(relay=0, rate_mps=80, until=40)
    world.run(until=60)
    assert world.throughput(start=15, end=40) > 70
    assert world.waiting() == 0
    assert world.revisits == 0


@pytest.mark.slow
def test_hosts_of_which_each_relay_reaches_some_fill_up_in_proportion() -> None:
    world = World([("a", "c"), ("b", "c"), ("a", "b")], RATES)
    for relay in range(3):
        world.offer(relay, rate_mps=150 / 3, until=40)
    world.run(until=40)
    assert world.throughput(start=10, end=40) == pytest.approx(140, rel=0.05)
    shares = world.shares(start=10, end=40)
    assert shares["a"] == pytest.approx(1 / 7, abs=0.02)
    assert shares["c"] == pytest.approx(4 / 7, abs=0.03)
    assert world.revisits == 0


@pytest.mark.slow
def test_a_host_that_turns_slow_and_faulty_gets_little_and_comes_back() -> None:
    world = three_relays(load_mps=60, until=120)
    world.at(when=20, action=lambda: world.rates.update(c=8.0))
    world.at(when=20, action=lambda: world.errors.update(c=0.5))
    world.at(when=40, action=lambda: world.rates.update(c=80.0))
    world.at(when=40, action=lambda: world.errors.clear())
    world.run(until=125)
    assert world.shares(start=25, end=40)["c"] < 0.15
    assert world.shares(start=100, end=120)["c"] > 0.15
    assert world.waiting() == 0
    assert world.slots_taken() == 0


@pytest.mark.slow
def test_a_single_fast_host_is_filled_within_seconds() -> None:
    world = World([("c",)], {"c": 80.0})
    world.offer(relay=0, rate_mps=200, until=10)
    world.run(until=10)
    assert world.throughput(start=2, end=10) == pytest.approx(80, rel=0.03)
    assert world.engines[0].dry_runs.decide(RouteQuery(CLASS), world.now).candidates[0].window >= 3


def test_held_mail_goes_when_the_engine_says_that_something_changed() -> None:
    """Nothing else asks again: no gossip, no fresh mail, no sweep."""
    world = World([("a",)], {"a": 50.0}, gossips=False)
    world.dead.add("a")
    world.offer(relay=0, rate_mps=20, until=4)
    world.at(when=10, action=lambda: world.dead.discard("a"))
    world.run(until=20)
    assert world.waiting() == 0
    assert min(when for when, _, _ in world.delivered) > 10


@pytest.mark.slow
def test_equal_seeds_give_equal_stories() -> None:
    first, second = three_relays(load_mps=100, until=10), three_relays(load_mps=100, until=10)
    first.run(until=12)
    second.run(until=12)
    assert first.attempts == second.attempts


@pytest.mark.slow
def test_a_slow_host_gets_little() -> None:
    world = World([("fast", "slow")], {"fast": 60.0, "slow": 2.0})
    world.offer(relay=0, rate_mps=50, until=40)
    world.run(until=50)
    assert world.shares(start=10, end=40)["slow"] < 0.08
    assert world.waiting() == 0
