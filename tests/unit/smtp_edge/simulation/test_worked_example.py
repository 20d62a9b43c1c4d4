"""The three relays of `docs/routing-internals.md` behave as that page says."""

import pytest

from router.decision import RouteQuery, Rule
from smtp_edge.simulation import Mesh


@pytest.fixture
def cluster(mesh: Mesh) -> Mesh:
    mesh.host("main", 10)
    mesh.host("second", 10)
    mesh.host("spare", 50, cost=10)
    mesh.relay("a", ["main"])
    mesh.relay("b", ["main", "second"])
    mesh.relay("c", ["spare"])
    for other in "ab":
        mesh.way(other, "c", latency_s=0.03)
        mesh.way("c", other, latency_s=0.03)
    return mesh


def choose(mesh: Mesh) -> tuple[str, str]:
    relay = mesh.relays["a"]
    decision = relay.engine.dry_runs.decide(RouteQuery("default"), relay.node.world.now())
    return decision.candidates[0].label, decision.rule


@pytest.mark.slow
def test_a_quiet_relay_uses_its_own_exit(cluster: Mesh) -> None:
    cluster.load("a", 2, even=True)
    assert cluster.run(5).shares() == {"main": 1, "second": 0, "spare": 0}
    lengths = {head: edge["weight"] for head, edge in cluster.graph("a").succ["a"].items()}
    assert lengths == {"main": 1, "b": 1, "c": 1.5}


@pytest.mark.slow
def test_a_backlog_also_uses_the_other_exit_of_the_tier(cluster: Mesh) -> None:
    cluster.load("a", 16, even=True)
    rates = cluster.run(15).rates(10, 15)
    assert (rates["second"] > 4, rates["spare"]) == (True, 0)


@pytest.mark.slow
def test_a_burst_overflows_to_the_next_tier(cluster: Mesh) -> None:
    cluster.load("a", 400, until=0.5)
    assert cluster.run(10).shares()["spare"] > 0.3


@pytest.mark.slow
def test_an_unreliable_link_is_longer_than_the_path_through_a_peer(cluster: Mesh) -> None:
    cluster.way("a", "main", loss=0.7)
    cluster.load("a", 5, until=10, even=True)
    assert choose(cluster.run(11)) == ("b", Rule.SHORTEST)


@pytest.mark.slow
def test_the_next_tier_is_used_at_once_while_the_first_is_down(cluster: Mesh) -> None:
    cluster.load("a", 2, until=4, even=True)
    cluster.load("b", 2, until=4, even=True)
    cluster.kill("main", at=1)
    cluster.kill("second", at=1)
    assert choose(cluster.run(5)) == ("c", Rule.SHORTEST)
