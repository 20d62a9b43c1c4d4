"""The capacities in the routing table account for the mail that leaves."""

import pytest

from router.decision import RouteQuery

pytestmark = pytest.mark.slow


@pytest.mark.release
def test_a_capacity_rises_at_once_when_the_other_relays_leave_the_host_to_this_one(mesh):
    mesh.host("s1", capacity_mps=30)
    for name in "abc":
        mesh.relay(name, exits=["s1"])
        mesh.load(name, rate_mps=11, until=20)
    mesh.load("a", rate_mps=200, since=25, until=26)
    mesh.run(29)
    relay = mesh.relays["a"]
    candidates = relay.engine.dry_runs.decide(RouteQuery("default"), relay.now()).candidates
    (shown,) = [candidate for candidate in candidates if candidate.label == "s1"]
    assert shown.capacity_proven
    assert shown.capacity_mps > 0.8 * mesh.throughput_mps(26, 29)
