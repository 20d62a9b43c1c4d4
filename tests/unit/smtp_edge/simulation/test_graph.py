"""`Mesh.graph`: the routing graph of a simulated relay."""

import networkx as nx
import pytest

from smtp_edge.simulation import Mesh, MeshError


@pytest.mark.slow
def test_a_dead_host_stays_a_node_and_loses_its_edges() -> None:
    with Mesh() as mesh:
        mesh.host("s1")
        mesh.host("s2")
        mesh.relay("a", exits=["s1"])
        mesh.relay("b", exits=["s2"])
        mesh.load("b", rate_mps=5)
        before = mesh.run(2).graph("a", "default")
        mesh.kill("s2")
        assert mesh.run_until(lambda: not nx.has_path(mesh.graph("a"), "a", "s2"), 5)
        assert list(before.edges) == [("a", "b"), ("a", "s1"), ("b", "a"), ("b", "s2")]
        assert before.graph["source"] == "a"
        with pytest.raises(nx.NetworkXError):
            before["a"]["b"]["weight"] = 0


def test_only_a_running_relay_has_a_graph_and_only_of_its_classes() -> None:
    with Mesh() as mesh:
        mesh.host("s1")
        mesh.relay("a", exits=["s1"])
        with pytest.raises(MeshError, match="a has no graph, because it is not running"):
            mesh.graph("a")
        mesh.run(1)
        with pytest.raises(MeshError, match="there is no route 'bulk'; a has default"):
            mesh.graph("a", "bulk")
        mesh.kill("a")
        with pytest.raises(MeshError, match="not running"):
            mesh.run(1).graph("a")


def test_the_attribute_name_is_the_name_that_the_test_gave() -> None:
    with Mesh() as mesh:
        mesh.host("s1")
        mesh.relay("a", exits=["s1"])
        mesh.relay("b")
        assert dict(mesh.run(2).graph("b").nodes(data="name")) == {"a": "a", "b": "b", "s1": "s1"}
