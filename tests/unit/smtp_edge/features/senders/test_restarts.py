"""A sender stays within its limit when relays lose power or restart."""

from collections.abc import Iterator

import pytest

from smtp_edge.simulation import Mesh

pytestmark = pytest.mark.slow


@pytest.fixture
def mesh() -> Iterator[Mesh]:
    with Mesh(sample_s=0) as mesh:
        mesh.host("out")
        mesh.sender_limit("6/day", by="user")
        for name in "abc":
            mesh.relay(name, exits=["out"])
        yield mesh


def send(mesh: Mesh, relay: str, count: int) -> None:
    for _ in range(count):
        mesh.send(relay, "bob@example.org", user="ann")
        mesh.run(0.1)


def test_counts_outlive_a_power_cut_of_all_relays(mesh: Mesh) -> None:
    send(mesh.run(1), "a", 5)
    mesh.run(1.5)
    for name in "abc":
        mesh.silence(name)
    mesh.run(1)
    for name in "abc":
        mesh.restart(name)
    send(mesh.run(8), "b", 6)
    assert mesh.run(2).accepted == 6


def test_a_relay_that_starts_asks_the_others_before_gossip_has_found_them(mesh: Mesh) -> None:
    mesh.run(1).stop("a")
    send(mesh.run(20), "b", 6)
    mesh.restart("a")
    for _ in range(300):
        if mesh.run(0.01).relays["a"].alive:
            break
    send(mesh, "a", 2)
    assert mesh.run(5).accepted == 6
