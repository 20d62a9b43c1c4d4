"""The availability, reliability and capacity that a relay advertises, compared with the simulator's true values."""

from statistics import mean
from typing import Any

import pytest

from smtp_edge.simulation import Mesh

pytestmark = [pytest.mark.slow, pytest.mark.mesh(sample_s=0)]


def declare(mesh: Mesh, **host: Any) -> None:
    mesh.host("provider", **host)
    mesh.relay("a", exits=["provider"])
    mesh.relay("neighbour")


def read_score(mesh: Mesh, name: str, duration_s: int) -> float:
    """Run the mesh, and return the mean of a score as the neighbour knows it while the link is up."""
    links = [mesh.run(1).graph("neighbour").get_edge_data("a", "provider") for _ in range(duration_s)]
    return float(mean(link[name] for link in links if link is not None))


@pytest.mark.parametrize(
    ("host", "load_mps", "reliability", "capacity_mps"),
    [
        pytest.param({"error_rate": 0.2}, 3, 0.8, None, id="defers a fifth"),
        pytest.param({"error_rate": 0.5}, 3, 0.5, None, id="defers half"),
        pytest.param({"capacity_mps": 15}, 17, 1, 15, id="saturated"),
        pytest.param({"capacity_mps": 4}, 5, 1, 4, id="saturated and slow"),
        pytest.param({"limits": ["30/minute"]}, 1, 1, 0.5, id="configured limit"),
        pytest.param({"hidden_limits": ["3/second"]}, 4, 1, 3, id="learned limit"),
        pytest.param({"connections_max": 2, "reply_delay_s": 0.5}, 5, 1, 4, id="few connections"),
    ],
)
def test_reliability_and_capacity_are_true(
    mesh: Mesh, host: dict[str, Any], load_mps: float, reliability: float, capacity_mps: float | None
) -> None:
    declare(mesh, **host)
    mesh.load("a", load_mps, even=True)
    mesh.run(35)
    assert read_score(mesh, "reliability", 10) == pytest.approx(reliability, abs=0.1)
    assert read_score(mesh, "availability", 1) > 0.95
    if capacity_mps is not None:
        assert read_score(mesh, "capacity_mps", 10) == pytest.approx(capacity_mps, rel=0.2)


@pytest.mark.release
def test_availability_is_the_share_of_time_in_which_the_host_was_up(mesh: Mesh) -> None:
    """The average covers ten minutes and starts at 1, so after twenty it is still 0.04 too high."""
    declare(mesh)
    mesh.load("a", 0.2, even=True)
    for at in range(1, 1260, 60):
        mesh.kill("provider", at=at)
        mesh.restart("provider", at=at + 18)
    mesh.run(1200)
    assert read_score(mesh, "availability", 60) == pytest.approx(0.7, abs=0.1)
