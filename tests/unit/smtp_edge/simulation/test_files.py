"""Meshes from files: a node's own configuration, and topologies and scenarios for tests."""

from pathlib import Path

import pytest

from smtp_edge.simulation import Mesh, MeshError, read_mesh

NODE = """
[node]
name = "mx1"
tags = ["eu"]
[[smart_host]]
name = "s1"
host = "192.0.2.1"
[[smart_host]]
name = "s2"
host = "192.0.2.2"
[[route]]
name = "partner"
domains = ["partner.test"]
via = ["s2"]
[[route]]
via = ["s1"]
"""


@pytest.mark.slow
def test_a_relay_has_the_routes_and_hosts_of_its_node_toml(tmp_path: Path) -> None:
    (tmp_path / "node.toml").write_text(NODE)
    with Mesh() as mesh:
        mesh.host("s1", capacity_mps=40)
        assert mesh.node(tmp_path / "node.toml") == "mx1"
        mesh.load("mx1", 10, domain="partner.test", until=2)
        mesh.load("mx1", 10, until=2)
        mesh.run(3)
        assert mesh.taken("mx1", "s2") > 5
        assert mesh.taken("mx1", "s1") > 5
        assert {name for name in mesh.ledger.deliveries if "partner" in name} == {
            name for name in mesh.ledger.accepted if "partner" in name
        }
        assert mesh.shares()["s2"] == pytest.approx(mesh.taken("mx1", "s2") / mesh.delivered)


def test_a_node_toml_that_a_node_would_refuse_is_refused(tmp_path: Path) -> None:
    (tmp_path / "node.toml").write_text(NODE.replace('via = ["s2"]', 'via = ["s3"]'))
    with Mesh() as mesh, pytest.raises(MeshError, match="s3"):
        mesh.node(tmp_path / "node.toml")


def test_shares_and_the_wait_before_an_overflow_reach_the_relays(tmp_path: Path) -> None:
    (tmp_path / "mesh.toml").write_text(
        """
        host = [{ name = "s1" }, { name = "s2", cost = 10, share = 0.05 }]
        relay = [{ name = "a", exits = ["s1", "s2"] }]
        route = [{ name = "news", overflow_after_s = 3600 }]
        """
    )
    with read_mesh(tmp_path / "mesh.toml") as mesh:
        mesh.run(0.1)
        settings = mesh.relays["a"].node.settings
        assert [host.share for host in settings.smart_host] == [0, 0.05]
        assert [route.overflow_after_s for route in settings.route] == [3600]


@pytest.mark.slow
def test_a_scenario_can_pin_and_destroy(tmp_path: Path) -> None:
    (tmp_path / "mesh.toml").write_text(
        """
        host = [{ name = "s1" }, { name = "s2" }]
        relay = [{ name = "a", exits = ["s1", "s2"] }, { name = "b", exits = ["s2"] }]
        load = [{ relay = "a", rate_mps = 20, fallback = ["b"] }]
        """
    )
    (tmp_path / "events.toml").write_text(
        'event = [{ at = 1, do = "pin", what = "a", to = "s1" }, { at = 3, do = "destroy", what = "a" }]'
    )
    with read_mesh(tmp_path / "mesh.toml", tmp_path / "events.toml", seed=3) as mesh:
        mesh.run(5)
        assert mesh.rates(1.1, 3)["s2"] == 0
        assert mesh.rates(3.1, 5)["s2"] > 10
        assert [text for _, text in mesh.events] == ["pin default to s1 at a", "destroy a"]
        assert mesh.lost == mesh.destroyed
