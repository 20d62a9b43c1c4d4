"""The graph: ranks, bound, paths, and which arcs are in it."""

import math
import random
from dataclasses import replace
from typing import Any

import pytest

from gossip.linkstate import ClassLoad, LinkState, LinkStatus, Load, NodeId, NodeInfo, NodeRecord, Snapshot
from router.decision import Hop, HopKind
from router.planning.flow import Bound, compute_bound, compute_joint_bound, find_paths
from router.planning.topology import Arc, Topology, by_ends
from router.policy import DestinationClass
from tests.support.simulation.example_meshes import CLASS, host, link, node_id, peer, record

A = DestinationClass(CLASS, ("host:a",))


def arcs_of(topology: Topology, wanted: DestinationClass) -> list[Arc]:
    between = [arc for arcs in topology.peer_arcs.values() for arc in arcs.values() if arc.head in topology.members]
    return sorted([*between, *topology.list_exit_arcs(wanted)], key=by_ends)


def arc(origin: str, hop: str, weight: float = 1, capacity_mmps: int = 10_000) -> Arc:
    return Arc(origin, Hop.parse(hop), weight, capacity_mmps)


CHAIN = [arc("r", "peer:s"), arc("s", "host:a", weight=2), arc("s", "peer:r"), arc("t", "peer:r")]


def graph_of(*records: NodeRecord) -> Topology:
    topology = Topology()
    topology.update(Snapshot("r", records))
    while topology.behind:
        topology.update(topology.snapshot)
    return topology


def ranks(arcs: list[Arc], **named: Any) -> dict[str, float]:
    """Return the ranks in a cluster that advertises these arcs. Of parallel arcs the lightest is advertised."""
    links: dict[str, dict[Hop, LinkState]] = {item.origin: {} for item in arcs}
    for item in sorted(arcs, key=lambda item: -item.weight):
        availability = round(1000 / item.weight)
        links[item.origin][item.hop] = replace(link(item.hop), availability_permille=availability)
    records = [NodeRecord(NodeId(name), NodeInfo(name, "g", "m"), tuple(own.values())) for name, own in links.items()]
    return graph_of(*records).compute_ranks(A, **named)


def test_ranks_are_expected_attempts_to_the_nearest_exit() -> None:
    assert ranks(CHAIN) == {"s": 2, "r": 3, "t": 4}


def test_without_a_relay_nobody_goes_through_it() -> None:
    assert ranks(CHAIN, without="r") == {"s": 2}


def test_a_relay_without_transit_still_has_its_own_way() -> None:
    assert ranks(CHAIN, excluded=frozenset({"r"})) == {"s": 2, "r": 3}


def test_a_relay_is_ranked_by_its_lightest_exit_and_unranked_without_one() -> None:
    assert ranks([arc("r", "host:a", weight=3), arc("r", "host:b", weight=1), arc("r", "host:c", weight=2)]) == {"r": 1}
    assert ranks([arc("r", "peer:s")]) == {}


@pytest.mark.parametrize("seed", range(40))
def test_ranks_are_those_of_bellman_ford(seed: int) -> None:
    rng = random.Random(seed)
    relays = [f"r{number}" for number in range(rng.randint(2, 30))]
    arcs = [arc(one, f"peer:{rng.choice(relays)}", weight=rng.randint(4, 20) / 4) for one in relays for _ in range(4)]
    arcs += [
        arc(relay, f"host:{rng.choice('ab')}", weight=rng.randint(4, 20) / 4) for relay in relays if rng.random() < 0.3
    ]
    excluded = frozenset(relay for relay in relays if rng.random() < 0.1)
    without = rng.choice(["", *relays])
    wanted: dict[str, float] = {}
    for item in arcs * len(relays):
        beyond = 0 if item.hop.kind is HopKind.SMART_HOST else wanted.get(item.hop.name)
        if beyond is not None and item.origin != without and item.hop.name not in excluded:
            wanted[item.origin] = min(wanted.get(item.origin, math.inf), item.weight + beyond)
    assert ranks(arcs, without=without, excluded=excluded) == wanted


def test_the_bound_is_the_narrowest_cut() -> None:
    arcs = [
        arc("r", "host:a", weight=1, capacity_mmps=20_000),
        arc("r", "peer:s", weight=1, capacity_mmps=50_000),
        arc("s", "host:b", weight=1, capacity_mmps=30_000),
    ]
    assert compute_bound(arcs, "r") == Bound(flow_mmps=50_000, cut=(("r", "host:a"), ("s", "host:b")))
    assert compute_bound(arcs, "r", no_transit=frozenset({"s"})) == Bound(flow_mmps=20_000, cut=(("r", "host:a"),))


def test_an_unreachable_exit_gives_no_flow_and_no_path() -> None:
    for arcs in ([], [arc("s", "host:a")], [arc("r", "peer:s")], [arc("r", "peer:s"), arc("t", "host:a")]):
        assert compute_bound(arcs, "r").flow_mmps == 0
        assert find_paths(arcs, "r") == []


def test_at_most_four_paths_the_best_first() -> None:
    arcs = [arc("r", f"host:{name}", weight) for name, weight in zip("abcdef", (3, 1, 2, 6, 5, 4), strict=True)]
    assert find_paths(arcs, "r") == [["r", "host:b"], ["r", "host:c"], ["r", "host:a"], ["r", "host:f"]]


def test_unusable_links_and_links_to_unknown_nodes_are_left_out() -> None:
    unusable = (LinkStatus.DOWN, LinkStatus.HALF_OPEN, LinkStatus.DRAINING)
    links: list[LinkState] = [link(host(status.name), status) for status in LinkStatus] + [link(peer(9))]
    topology = graph_of(record(1), record(2, links))
    usable = {status.name for status in LinkStatus if status not in unusable}
    assert {arc.hop.name for arc in arcs_of(topology, A)} == usable


def test_no_path_leads_through_a_relay_that_reports_the_domain_down() -> None:
    wanted = DestinationClass("mx:example.org", ("mx:example.org",))
    down = link(Hop.parse("mx:example.org"), LinkStatus.DOWN)
    topology = graph_of(record(1), record(2, [down], direct_mx=True), record(3, direct_mx=True))
    assert [arc.origin for arc in arcs_of(topology, wanted)] == [node_id(3)]


def test_capacity_and_latency_never_move_a_rank() -> None:
    topology = graph_of(record(1, [link(host("a"), capacity_mmps=1000)]))
    faster = replace(link(host("a"), capacity_mmps=90_000), latency_us=2000)
    assert topology.update(Snapshot("r", (record(1, [faster]),))) == set()
    attributes = topology.graph[node_id(1)]["host:a"]
    assert (
        attributes["capacity_mps"],
        attributes["latency_s"],
        attributes["availability"],
        attributes["reliability"],
    ) == (90, 0.002, 1, 1)
    assert topology.update(Snapshot("r", (record(1, [link(host("a"), LinkStatus.DOWN)]),))) == {node_id(1)}


def test_an_advertisement_changes_only_the_edges_that_differ() -> None:
    first = record(2, [link(host("a")), link(host("b"))])
    topology = graph_of(first)
    kept = topology.graph[node_id(2)]["host:a"]["arc"]
    loaded = replace(first, load=Load(classes=(ClassLoad(CLASS, backlog_count=7, oldest_s=1),)))
    assert topology.update(Snapshot("r", (loaded,))) == set()
    topology.update(Snapshot("r", (record(2, [link(host("a")), link(host("b"), LinkStatus.DOWN)]),)))
    assert topology.graph[node_id(2)]["host:a"]["arc"] is kept
    assert arcs_of(topology, A) == [kept]


def test_domains_that_leave_from_the_same_relays_need_one_search() -> None:
    topology = graph_of(record(1, [link(peer(2))]), record(2, direct_mx=True))
    one, other = (DestinationClass(name, (name,)) for name in ("mx:example.org", "mx:example.net"))
    assert topology.compute_ranks(one) == {node_id(2): 1, node_id(1): 2}
    assert topology.compute_ranks(other) is topology.compute_ranks(one)
    topology.update(Snapshot("r", (record(1), record(2, direct_mx=True))))
    assert topology.compute_ranks(one) == {node_id(2): 1}


def random_database(rng: random.Random) -> Snapshot:
    hops = [*map(peer, range(1, 7)), host("a"), host("b"), Hop.parse("mx:example.org")]
    records = []
    for number in sorted(rng.sample(range(1, 7), rng.randint(0, 6))):
        links = [link(hop, rng.choice(list(LinkStatus))) for hop in hops if rng.random() < 0.5]
        links = [replace(item, classes=("other",)) if item.classes and rng.random() < 0.3 else item for item in links]
        records.append(record(number, links, no_transit=rng.random() < 0.2, direct_mx=rng.random() < 0.3))
    return Snapshot("r", tuple(records))


@pytest.mark.parametrize("seed", range(5))
def test_the_graph_depends_on_the_database_and_not_on_its_history(seed: int) -> None:
    rng, topology = random.Random(seed), Topology()
    for _ in range(40):
        snapshot = random_database(rng)
        topology.update(snapshot)
        fresh = graph_of(*snapshot.nodes)
        assert topology.graph.adj == fresh.graph.adj
        assert topology.graph.nodes == fresh.graph.nodes
        for wanted in (A, DestinationClass("mx:example.org", ("mx:example.org",))):
            assert arcs_of(topology, wanted) == arcs_of(fresh, wanted)
            assert topology.compute_ranks(wanted) == fresh.compute_ranks(wanted)
    topology.update(Snapshot("empty"))
    assert len(topology.graph) == 0


def test_a_link_that_never_works_has_a_finite_weight() -> None:
    hopeless = LinkState(
        "host:a",
        LinkStatus.UP,
        availability_permille=0,
        reliability_permille=0,
        capacity_mmps=0,
        latency_us=0,
        samples=0,
        cost=2,
        classes=(CLASS,),
    )
    (only,) = arcs_of(graph_of(record(2, [hopeless])), A)
    assert (only.weight, only.terms.cost) == (20, 2)


def test_the_joint_bound_shares_exits_among_relays() -> None:
    arcs = [
        Arc("a", Hop(HopKind.SMART_HOST, "s"), weight=1.0, capacity_mmps=50_000),
        Arc("b", Hop(HopKind.SMART_HOST, "s"), weight=1.0, capacity_mmps=50_000),
        Arc("c", Hop(HopKind.PEER, "b"), weight=1.0, capacity_mmps=10_000),
    ]
    assert compute_joint_bound(arcs, sources=["a", "b"], exits={"host:s": 70_000}) == 70_000
    assert compute_joint_bound(arcs, sources=["a", "b"], exits={}) == 100_000
    assert compute_joint_bound(arcs, sources=["c"], exits={"host:s": 70_000}) == 10_000
    assert compute_joint_bound(arcs, sources=["nobody"], exits={}) == 0
    assert compute_joint_bound(arcs=[], sources=["a"], exits={}) == 0
