"""`bench lines` draws the meshes that it describes, and computes the figures of runs whose answer is known."""

import pytest

from tests.bench.lab.layouts import Host, Layout, draw_layout_with_lines
from tests.bench.lab.lines.plans import LinePlan, Observation, Progress, draw_plan
from tests.bench.lab.lines.simulated import play_simulated

LINES = {("branch", "gw1"): 8_000_000, ("gw1", "internet"): 20_000_000}
CHAIN = LinePlan("chain", "large", LINES, {"main": ["gw1"]}, ["branch", "gw1"], 956_000, 1.0, [495_000] * 20)


@pytest.mark.parametrize("seed", range(1, 5))
def test_an_even_seed_needs_several_paths_and_an_odd_one_has_a_narrow_path(seed: int) -> None:
    share = draw_plan(seed).one_path_share
    assert 0.7 < share <= 0.95 if seed % 2 else share <= 0.7


def test_the_share_leaves_out_the_ramp_and_the_tail() -> None:
    progress = [Progress(1, 3_140_000), *(Progress(at, 478_000) for at in range(6, 16)), Progress(39, 1_980_000)]
    assert Observation(progress, [], {}, 0, 0, 0).compute_share(CHAIN) == pytest.approx(0.5)


def test_bytes_count_twice_if_they_leave_the_branch_again_or_reach_no_provider() -> None:
    carried = {("branch", "gw1"): 11_000_000, ("gw1", "branch"): 1_000_000, ("gw1", "internet"): 10_500_000}
    assert Observation([], [], carried, 10_000_000, 0, 0).compute_twice_share(CHAIN) == pytest.approx(0.15)


@pytest.mark.slow
def test_a_single_path_in_the_simulator_carries_its_bandwidth() -> None:
    seen = play_simulated(CHAIN, seed=1)
    assert seen.compute_share(CHAIN) == pytest.approx(1, abs=0.2)
    assert seen.compute_twice_share(CHAIN) < 0.01
    assert (seen.lost, seen.doubled) == (0, 0)


def test_the_optimum_counts_links_uplinks_and_limits() -> None:
    hosts = {"one": Host({"a": 0.01}, 100, 0.1), "two": Host({"a": 0.01, "b": 0.01}, 100, 0.1, limit_mps=4)}
    links_s = {("a", "b"): 0.01, ("b", "a"): 0.01}
    for link_mbps, messages in ((3, 50), (20, 60)):
        lines = {"links_mbps": dict.fromkeys(links_s, link_mbps), "uplinks_mbps": {"a": 2, "b": 20}}
        layout = Layout({"a": 0, "b": 1}, links_s, hosts, {"all": list(hosts)}, size_bytes=125_000, **lines)
        assert layout.compute_most_mail({("a", "all"): 1000}, 10) == pytest.approx(messages)


@pytest.mark.parametrize("seed", range(1, 5))
def test_a_layout_with_lines_is_small_and_has_no_link_without_a_bandwidth(seed: int) -> None:
    layout = draw_layout_with_lines(seed)
    assert len(layout.sites) <= 8
    assert layout.links_mbps.keys() == layout.links_s.keys()
