"""An account that no node uses takes no part in the rounds, and is ready for mail all the same."""

from collections.abc import Iterator
from unittest import mock

import pytest

from router.decision import Hop
from router.limits.limiter import Limiter
from router.limits.pace import Pace
from smtp_edge.simulation import Mesh


@pytest.fixture
def mesh(monkeypatch: pytest.MonkeyPatch) -> Iterator[Mesh]:
    monkeypatch.setattr("router.links.cluster_limits.REST_S", 10**10)
    with Mesh(seed=1, sample_s=0) as made:
        for name in ("one", "two"):
            made.host(name, limits=["14/second", "500/day"])
            made.route(name, [f"{name}.test"], [name])
        made.relay("a", ["one", "two"])
        made.relay("b", ["one", "two"])
        yield made.run(10)


def get_limiter(mesh: Mesh, relay: str) -> Limiter:
    return mesh.relays[relay].node.engine.limits.limiters[Hop.parse("host:one")]


def list_divided(mesh: Mesh, duration_s: float) -> set[str]:
    with mock.patch.object(Pace, "update_part", autospec=True, side_effect=Pace.update_part) as update:
        mesh.run(duration_s)
    return {call.args[0].key for call in update.call_args_list}


@pytest.mark.slow
def test_only_an_account_with_mail_is_divided(mesh: Mesh) -> None:
    assert list_divided(mesh, 5) == set()
    mesh.send("a", "ann@one.test")
    assert list_divided(mesh, 10) == {"host:one 14/second"}
    assert mesh.delay_s(100) < 0.1
    assert get_limiter(mesh, "b").quotas[0].used == 1
    assert list_divided(mesh, 5) == set()


@pytest.mark.slow
def test_a_resting_node_gives_its_part_to_a_busy_one(mesh: Mesh) -> None:
    for _ in range(60):
        mesh.send("a", "ann@one.test")
    mesh.run(3)
    assert get_limiter(mesh, "a").paces[0].part == 14


@pytest.mark.slow
def test_a_resting_quota_notices_a_node_that_falls_silent(mesh: Mesh) -> None:
    mesh.partition(["a"], ["b"])
    mesh.run(12)
    assert get_limiter(mesh, "a").quotas[0].silent == [mesh.relays["b"].node_id]
