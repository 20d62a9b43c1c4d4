"""`bench optimum` computes the optimum that simple clusters are known to have, and plays all its phases."""

from collections import Counter
from dataclasses import replace

import networkx as nx
import pytest

from tests.bench.benchmarks.optimum import Score, Timing, Trial, play_burst, play_light, play_overload, summarize
from tests.bench.lab.layouts import Damage, Host, Layout, add_firewall, draw_layout

TWO_SITES = Layout(
    sites={"a": 0, "b": 1},
    links_s={("a", "b"): 0.05, ("b", "a"): 0.05},
    hosts={"near": Host({"a": 0.01}, 2, 0.1), "far": Host({"b": 0.01}, 100, 0.1, limit_mps=8)},
    routes={"both": ["near", "far"], "other": ["far"]},
)


def test_routes_share_the_capacity_of_a_host() -> None:
    load = TWO_SITES.compute_full_load({("a", "both"): 1, ("a", "other"): 1})
    assert load == pytest.approx({("a", "both"): 5, ("a", "other"): 5})


def test_the_connections_of_a_relay_limit_a_fast_host() -> None:
    hosts = {"host": Host({"a": 0.1, "b": 0.1}, 100, 0.09, connections_max=1)}
    layout = Layout({"a": 0, "b": 1}, {}, hosts, {"all": ["host"]})
    assert layout.compute_most_mail({("a", "all"): 1000}, 10) == pytest.approx(20)


@pytest.mark.parametrize(
    ("damage", "messages"), [(Damage(), 100), (Damage(cut={("a", "b")}), 20), (Damage(hosts_mps={"far": 1}), 30)]
)
def test_a_fault_lowers_the_optimum(damage: Damage, messages: int) -> None:
    assert TWO_SITES.compute_most_mail({("a", "both"): 1000}, 10, damage) == pytest.approx(messages)


def test_the_shortest_time_of_a_burst_includes_the_handshakes() -> None:
    # The limit allows 8 at once and 80 in 10 s, and the sessions to b and to its host take 0.66 s.
    assert TWO_SITES.compute_shortest_s({("a", "other"): 88}) == pytest.approx(10.66, abs=0.02)


@pytest.mark.parametrize(
    ("count", "share", "cost", "promised"), [(10, 0, 1, 0), (10, 0.2, 2.8, 2), (100, 0, 2.8, 0), (50, 0.9, 4.6, 20)]
)
def test_the_cheapest_flow_keeps_a_share_as_far_as_it_fits(
    count: int, share: float, cost: float, promised: int
) -> None:
    near, far = TWO_SITES.hosts.values()
    layout = replace(TWO_SITES, hosts={"near": replace(near, cost=10, share=share), "far": replace(far, cost=1)})
    found, by_host = layout.compute_cheapest({("a", "both"): count, ("a", "other"): 0}, 10)
    assert (found, by_host["near"]) == pytest.approx((cost, promised), abs=0.001)


@pytest.mark.parametrize("seed", range(1, 5))
def test_the_cheapest_flow_of_one_route_is_that_of_networkx(seed: int) -> None:
    drawn = draw_layout(seed, tiers=True)
    layout = replace(drawn, hosts={name: replace(host, share=0) for name, host in drawn.hosts.items()})
    graph = nx.DiGraph([("clients", "r0", {"capacity": 5000}), *layout.links_s])
    for name, host in layout.hosts.items():
        graph.add_edges_from((it, name, {"capacity": int(1000 * host.compute_link_mps(it))}) for it in host.latencies_s)
        graph.add_edge(name, "out", capacity=int(1000 * host.most_mps), weight=host.cost)
    cost = nx.cost_of_flow(graph, nx.max_flow_min_cost(graph, "clients", "out")) / 5000
    assert layout.compute_cheapest({("r0", "c0"): 5000}, 1000)[0] == pytest.approx(cost, rel=0.001)


def test_tiers_change_nothing_else_in_the_cluster_of_a_seed() -> None:
    plain, tiered = draw_layout(3, 2), draw_layout(3, 2, tiers=True)
    assert all(host.cost for host in tiered.hosts.values())
    assert replace(tiered, hosts={name: replace(it, cost=0, share=0) for name, it in tiered.hosts.items()}) == plain


@pytest.mark.release
def test_a_trial_with_tiers_scores_the_cost_of_each_phase() -> None:
    trial = Trial(seed=2, timing=Timing((2, 4), (4, 6), (7, 9), burst_s=4), tiers=True)
    phases = {it.phase for play in (play_overload, play_burst, play_light) for it in play(trial)[0] if it.share}
    assert phases >= {"calm cost", "fault cost", "healed cost", "burst cost", "light", "light cost"}


@pytest.mark.parametrize("seed", range(1, 5))
def test_a_firewall_leaves_few_links_and_a_path_between_all_relays(seed: int) -> None:
    layout = add_firewall(draw_layout(seed), seed)
    assert nx.is_strongly_connected(nx.DiGraph(list(layout.links_s)))
    assert {here for here, _ in layout.links_s} == layout.sites.keys()
    assert len(layout.links_s) < 2.5 * len(layout.sites)


def test_the_worst_tenth_is_the_mean_of_the_lowest_scores() -> None:
    scores = [Score(seed, "burst", share, "") for seed, share in enumerate([0.5, 0.7, *[1.0] * 10])]
    assert summarize(scores, Counter(accepted=1)).splitlines()[2].split()[:4] == ["burst", "1.00", "0.60", "0"]


@pytest.mark.release
def test_a_short_trial_scores_all_phases_and_accounts_for_its_mail() -> None:
    trial = Trial(seed=2, route_count=2, timing=Timing((2, 4), (4, 6), (7, 9), burst_s=4), late_gossip=True)
    (phases, overload), (burst, counts) = play_overload(trial), play_burst(trial)
    assert [score.phase for score in phases + burst if score.share > 0] == ["calm", "fault", "healed", "burst"]
    assert "lost 0, bounced 0, stranded 0" in summarize(phases + burst, overload + counts)
