"""A simulated node whose disk hangs says so, is avoided, and returns to service."""

import pytest

from smtp_edge.base.monitoring.causes import Cause
from smtp_edge.simulation import Mesh


@pytest.mark.slow
def test_an_idle_node_reports_its_disk_and_peers_avoid_it_until_it_answers() -> None:
    with Mesh() as mesh:
        mesh.host("out")
        mesh.relay("a", exits=[])
        mesh.relay("b", exits=["out"])
        mesh.hang_disk("b", at=5)
        node = mesh.run(5).relays["b"].node
        assert mesh.run_until(lambda: node.store.is_stalled, 15)
        mesh.run(1)
        assert node.acceptor.admit(0) is None
        mesh.send("a", "ann@example.net")
        mesh.run(15)
        assert node.acceptor.admit(0) is not None
        assert Cause.QUEUE_FAILS in [finding.cause for finding in mesh.health("b")]
        assert (mesh.delivered, mesh.inflight("a", "b")) == (0, 0)
        mesh.recover("b")
        mesh.run(10)
        assert (mesh.delivered, mesh.doubled) == (1, 0)
        assert Cause.QUEUE_FAILS not in [finding.cause for finding in mesh.health("b")]
