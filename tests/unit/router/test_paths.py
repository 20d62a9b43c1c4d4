"""Which neighbours bring mail nearer to an exit, and which further ones are used when a link is full."""

from dataclasses import replace

import networkx as nx
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossip.linkstate import Load, Snapshot
from router.decision import RouteQuery
from tests.support.simulation.example_meshes import CLASS, build_engine, host, link, node_id, peer, pick_hop, record

CLIQUE = {one: [other for other in range(1, 5) if other != one] for one in range(1, 5)}


def build(here: int, links: dict[int, list], full: dict[int, list] | None = None, poor: tuple = ()):
    """Return the engine of one relay. A link is the number of a relay or the name of a host."""

    def hop(name):
        return host(name) if isinstance(name, str) else peer(name)

    hosts = sorted({name for names in links.values() for name in names if isinstance(name, str)})
    engine = build_engine(here, [name for name in links[here] if name in hosts], via=hosts or ["a"])
    records = [
        replace(
            record(n, [replace(link(hop(it)), reliability_permille=200 if (n, it) in poor else 1000) for it in names]),
            load=Load(full=tuple(hop(name).id for name in (full or {}).get(n, ()))),
        )
        for n, names in links.items()
    ]
    engine.apply(Snapshot("s", tuple(records)), now=0)
    for other in links.keys() - {here, *links[here]}:
        engine.peer_session(node_id(other), up=False, now=0)
    for name in (full or {}).get(here, ()):
        engine.adjacency.get(hop(name)).full_until = 100
    engine.views.invalidate()
    return engine


def first_hops(engine, trace: tuple[int, ...] = ()) -> list[int]:
    """Return the relay with which each usable path begins, for mail that has visited the relays in `trace`."""
    paths = [
        path for tier in engine.views.find(CLASS, now=0).tiers for path in tier.list_paths(tuple(map(node_id, trace)))
    ]
    return [int(path.link.hop.name[0], 16) for path in paths]


def with_exits(links: dict[int, list], **exits: list[int]) -> dict[int, list]:
    return {n: [*names, *(name for name, users in exits.items() if n in users)] for n, names in links.items()}


def test_only_relays_with_another_exit_are_ways() -> None:
    assert first_hops(build(here=1, links=with_exits(CLIQUE, a=[1, 2], b=[3]))) == [3]


def test_one_relay_is_enough_for_a_shared_host_until_its_link_is_full() -> None:
    links = with_exits(CLIQUE, a=[2, 3, 4])
    assert first_hops(build(here=1, links=links)) == [2]
    assert first_hops(build(here=1, links=links, full={2: ["a"]})) == [2, 3, 4]


def test_a_full_link_to_an_own_exit_adds_the_other_relays_that_have_it() -> None:
    assert first_hops(build(here=1, links=with_exits(CLIQUE, a=[1, 3]), full={1: ["a"]})) == [3]


def test_a_full_link_between_relays_adds_the_next_shortest_paths_and_no_longer_ones() -> None:
    links = {1: [2, 3, 5], 2: [4], 3: [6], 6: [4], 5: [7], 7: [8], 8: [4], 4: ["a"]}
    assert first_hops(build(here=1, links=links)) == [2]
    assert first_hops(build(here=1, links=links, full={2: [4]})) == [2, 3]
    assert first_hops(build(here=1, links=links, full={2: [4], 1: [3]})) == [2, 3, 5]


def test_gossiped_reliability_decides_between_paths() -> None:
    links = with_exits(CLIQUE, a=[2, 3])
    assert first_hops(build(here=1, links=links, poor=((2, "a"),))) == [3]


def test_mail_is_not_passed_to_a_relay_that_its_sender_reaches_itself() -> None:
    links = with_exits(CLIQUE, a=[2], b=[3])
    assert (first_hops(build(here=2, links=links)), first_hops(build(here=2, links=links), trace=(1,))) == ([3], [])
    assert first_hops(build(here=2, links=links, full={1: [3]}), trace=(1,)) == [3]


def test_mail_uses_only_the_exits_for_which_it_has_come() -> None:
    engine = build(here=2, links=with_exits(CLIQUE, a=[1, 2], b=[2]))
    engine.begin(host("b"), CLASS, now=0)
    assert pick_hop(engine, RouteQuery(CLASS), now=0) == host("a")
    assert pick_hop(engine, RouteQuery(CLASS, trace=(node_id(1),)), now=0) == host("b")


PAIRS = st.sets(st.tuples(st.integers(1, 8), st.integers(1, 8)).filter(lambda pair: pair[0] != pair[1]), max_size=24)


@pytest.mark.slow
@settings(max_examples=150, deadline=None, derandomize=True)
@given(PAIRS, st.sets(st.integers(2, 8), min_size=1, max_size=3))
def test_while_no_link_is_full_each_way_is_a_shortest_path_and_each_exit_has_one(pairs: set, outer: set) -> None:
    links = {n: [b for a, b in sorted(pairs) if a == n] + [f"h{n}"] * (n in outer) for n in range(1, 9)}
    graph = nx.DiGraph(pairs)
    graph.add_nodes_from(links)
    found = build(here=1, links=links).views.find(CLASS, now=0).list_paths()
    reached = outer & nx.descendants(graph, 1)
    assert {hop for path in found for hop in path.exits} == {host(f"h{n}") for n in reached}
    for path in found:
        for target in (int(hop.name[1]) for hop in path.exits):
            first = int(path.link.hop.name[0])
            assert nx.shortest_path_length(graph, first, target) == nx.shortest_path_length(graph, 1, target) - 1


@pytest.mark.slow
@settings(max_examples=100, deadline=None, derandomize=True)
@given(
    PAIRS, st.sets(st.integers(2, 8), min_size=1, max_size=4), st.sets(st.tuples(st.integers(2, 8), st.integers(1, 8)))
)
def test_ranks_are_the_distances_in_the_whole_graph(pairs: set, outer: set, poor: set) -> None:
    links = {n: [b for a, b in sorted(pairs) if a == n] + ["a"] * (n in outer) for n in range(1, 9)}
    poor = {(n, "a" if n == other else other) for n, other in poor}
    graph = nx.DiGraph((it, n, {"weight": 5 if (n, it) in poor else 1}) for n in range(2, 9) for it in links[n])
    expected = {node_id(n): rank for n, rank in nx.single_source_dijkstra_path_length(graph, "a").items() if n != "a"}
    assert build(here=1, links=links, poor=tuple(poor)).views.find(CLASS, now=0).compute_ranks() == expected


def test_a_large_database_is_read_in_steps(monkeypatch) -> None:
    monkeypatch.setattr("router.planning.topology.LINKS_PER_UPDATE", 1)
    engine = build(here=1, links={1: [2], 2: [3], 3: [4], 4: ["a"]})
    assert first_hops(engine) == []
    for _ in range(3):
        engine.apply(engine.views.snapshot, now=0)
    assert (first_hops(engine), engine.views.topology.behind) == ([2], set())
