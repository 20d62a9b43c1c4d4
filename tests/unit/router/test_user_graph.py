"""The graph that users get: what is in it, that nobody can change it, and its text formats."""

import json
import subprocess
from collections.abc import Callable
from dataclasses import replace
from typing import Any
from xml.etree import ElementTree

import networkx as nx
import pytest

from gossip.linkstate import LinkStatus, NodeRecord, Snapshot
from router.decision import AttemptOutcome, Hop, OutcomeKind
from router.engine import RoutingEngine
from router.planning.graph_copy import format_dot, format_graphml, format_json
from router.policy import RoutePolicy, RouteRule
from tests.support.simulation.example_meshes import CLASS, build_engine, host, link, peer, record

ONE, TWO, THREE = (peer(number).id for number in (1, 2, 3))
AWKWARD = 'a"];<b>&amp;\\N é\\'


def engine_with(*others: NodeRecord, direct: bool = False) -> RoutingEngine:
    engine = build_engine(1, () if direct else ("a",), via=("a", "b"), direct=direct)
    engine.apply(Snapshot("root", (record(1), *others)), now=0.0)
    return engine


def test_the_graph_has_the_documented_attributes() -> None:
    flaky = replace(link(host("b")), availability_permille=800, reliability_permille=625, cost=3, tags=("eu",))
    graph = engine_with(record(2, [flaky])).graphs.get(CLASS, now=0.0)
    assert graph.graph == {"source": ONE, "class_id": CLASS, "database_root": "root"}
    assert list(graph.edges) == [(ONE, "host:a"), (ONE, TWO), (TWO, "host:b")]
    assert graph.nodes[TWO] == {"name": "r2", "kind": "relay", "zone": "default", "tags": (), "transit": True}
    assert graph.nodes["host:b"] == {"name": "b", "kind": "host", "state": "unknown", "yields": False}
    assert graph[TWO]["host:b"] == {
        "weight": 5.0,
        "availability": 0.8,
        "reliability": 0.625,
        "capacity_mps": 50.0,
        "latency_s": 0.005,
        "cost": 3,
        "state": "up",
        "tags": ("eu",),
        "bytes_per_s": 0,
        "full": False,
    }
    assert graph[ONE]["host:a"].keys() == graph[TWO]["host:b"].keys()


@pytest.mark.parametrize("class_id", ["", CLASS])
def test_a_dead_node_has_no_edges(class_id: str) -> None:
    dead = record(2, [link(host("b")), link(peer(1))])
    engine = engine_with(dead)
    assert engine.graphs.get(class_id, now=0.0).has_edge(TWO, "host:b")
    engine.apply(Snapshot("root", (record(1), dead), away=(dead.node_id,)), now=1.0)
    assert list(engine.graphs.get(class_id, now=2.0).out_edges(TWO)) == []


@pytest.mark.parametrize("class_id", ["", CLASS])
def test_the_graph_has_the_ends_but_not_the_edge_of_an_unusable_link(class_id: str) -> None:
    engine = engine_with(record(2, [link(host("b"), LinkStatus.DOWN), link(peer(3))]), record(3, no_transit=True))
    assert engine.graphs.get(class_id, now=0.0).has_edge(ONE, "host:a")
    engine.record(AttemptOutcome(host("a"), OutcomeKind.CONNECT_FAILED, began=0.0, probe=True), CLASS, now=0.1)
    graph = engine.graphs.get(class_id, now=0.1)
    assert list(graph.edges) == [(ONE, TWO)]
    assert list(graph) == ["host:a", "host:b", ONE, TWO, THREE]


def test_the_graph_of_a_class_keeps_to_its_policy() -> None:
    tagged = record(3, [replace(link(host("b")), tags=("eu",))])
    engine = engine_with(record(2, [link(host("b"))]), replace(tagged, info=replace(tagged.info, tags=("eu",))))
    engine.reconfigure([RouteRule(CLASS, ("*",), ("a", "b"), RoutePolicy(require_tags=("eu",)))], exits=[], now=0.0)
    assert list(engine.graphs.get(CLASS, now=0.0).edges) == [(ONE, THREE), (THREE, "host:b")]


def test_a_relay_that_delivers_to_mx_hosts_reaches_every_domain() -> None:
    engine = engine_with(record(2, direct_mx=True), direct=True)
    assert list(engine.graphs.get("mx:example.org", now=0.0).pred["mx:example.org"]) == [ONE, TWO]
    assert engine.graphs.get(class_id="", now=0.0).has_edge(TWO, "mx:*")


def test_the_graph_of_a_class_is_built_once_a_second_and_not_for_each_message() -> None:
    engine = engine_with(record(2, [link(host("b"))]))
    first = engine.graphs.get(CLASS, now=0.0)
    engine.apply(Snapshot("next", (record(1), record(2, [link(host("b"), capacity_mmps=7000)]))), now=0.5)
    assert engine.graphs.get(CLASS, now=0.9) is first
    assert engine.graphs.get(CLASS, now=1.0)[TWO]["host:b"]["capacity_mps"] == 7


@pytest.mark.parametrize(
    "change",
    [
        lambda graph: graph.remove_node(TWO),
        lambda graph: graph.add_edge(ONE, "host:b"),
        lambda graph: graph.clear_edges(),
        lambda graph: nx.set_edge_attributes(graph, 0, "weight"),
        lambda graph: graph[ONE][TWO].update(weight=0),
        lambda graph: graph.pred[TWO][ONE].clear(),
        lambda graph: graph.nodes[TWO].pop("name"),
        lambda graph: graph.graph.setdefault("mine", 1),
    ],
)
def test_only_a_copy_of_the_graph_can_be_changed(change: Callable[[Any], object]) -> None:
    graph = engine_with(record(2, [link(host("b"))])).graphs.get(CLASS, now=0.0)
    before = format_json(graph)
    with pytest.raises(nx.NetworkXError):
        change(graph)
    change(graph.copy())
    change(graph.reverse().reverse())
    assert format_json(graph) == before


def test_the_algorithms_of_networkx_take_the_read_only_graph() -> None:
    graph = engine_with(record(2, [link(host("b"), capacity_mmps=2000)])).graphs.get(CLASS, now=0.0)
    assert nx.shortest_path(graph, ONE, "host:b", weight="weight") == [ONE, TWO, "host:b"]
    assert nx.maximum_flow_value(graph, ONE, "host:b", capacity="capacity_mps") == 2
    assert list(nx.articulation_points(graph.to_undirected())) == [TWO, ONE]


def awkward_graph() -> Any:
    node = record(2, [link(Hop.parse(f"mx:{AWKWARD}")), replace(link(host("b")), tags=("eu", "paid"))])
    return engine_with(replace(node, info=replace(node.info, name=f"{AWKWARD}\x01"))).graphs.get(class_id="", now=0.0)


def test_json_is_read_back_by_networkx() -> None:
    graph = awkward_graph()
    read = nx.node_link_graph(json.loads(format_json(graph)), edges="edges")
    assert list(read.edges) == list(graph.edges)
    assert read.nodes[TWO]["name"] == f"{AWKWARD}\x01"
    assert read[TWO]["host:b"] == {**graph[TWO]["host:b"], "tags": ["eu", "paid"]}


def test_graphml_is_read_back_by_networkx() -> None:
    graph = awkward_graph()
    read = nx.parse_graphml(format_graphml(graph))
    assert list(read.edges) == list(graph.edges)
    assert read.nodes[TWO]["name"] == f"{AWKWARD}\\x01"
    assert read[TWO]["host:b"] == {**graph[TWO]["host:b"], "tags": "eu,paid"}


def test_dot_quotes_names() -> None:
    assert r'label="a\"];<b>&amp;amp;\\N é\\"' in format_dot(awkward_graph())


@pytest.mark.peer("dot")
def test_graphviz_draws_names_as_they_are() -> None:
    graph = awkward_graph()
    done = subprocess.run(["dot", "-Tsvg"], input=format_dot(graph).encode(), capture_output=True, check=True)
    assert done.stderr == b""
    drawing = ElementTree.fromstring(done.stdout)
    names = [node.findtext("{*}text") for node in drawing.iterfind(".//{*}g[@class='node']")]
    assert sorted(map(str, names)) == sorted(["a", "b", "r1", AWKWARD, f"{AWKWARD}\\x01"])
    assert len(drawing.findall(".//{*}g[@class='edge']")) == len(graph.edges)
