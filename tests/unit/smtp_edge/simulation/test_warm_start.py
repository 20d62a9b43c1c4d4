"""Whole relays remember a smart host's connections across a kill, and tell each other."""

import pytest

from smtp_edge.simulation import Mesh


def send_burst(mesh: Mesh, relay: str, count: int) -> None:
    for _ in range(count):
        mesh.send(relay, ["ann@example.org"])


@pytest.mark.slow
def test_a_killed_relay_opens_its_connections_together() -> None:
    with Mesh(seed=1) as mesh:
        mesh.host("main", reply_delay_s=1.0, reply_spread=0)
        mesh.relay("a", ["main"])
        send_burst(mesh, "a", 250)
        assert mesh.run(0.8).inflight("a", "main") == 5
        mesh.run(12).kill("a")
        mesh.run(1).restart("a")
        send_burst(mesh.run(2), "a", 60)
        assert mesh.run(0.8).inflight("a", "main") == 50


@pytest.mark.slow
def test_a_relay_that_was_away_begins_with_its_part_of_what_a_peer_has_seen() -> None:
    with Mesh(seed=1) as mesh:
        mesh.host("main", reply_delay_s=1.0, reply_spread=0)
        mesh.relay("a", ["main"])
        mesh.relay("b", ["main"])
        mesh.run(3).kill("b")
        send_burst(mesh.run(1), "a", 250)
        mesh.run(20).restart("b")
        send_burst(mesh.run(5), "b", 60)
        assert mesh.run(0.8).inflight("b", "main") == 25
