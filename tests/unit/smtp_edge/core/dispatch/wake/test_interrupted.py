"""A long queue that has begun to leave after an outage goes on leaving when its node is killed or drained."""

import pytest

from smtp_edge.core.dispatch.wake import progress, waker
from smtp_edge.simulation import HostReply, Mesh

pytestmark = pytest.mark.slow
COUNT = 120


def kill(mesh: Mesh) -> None:
    mesh.kill("mx1")
    mesh.restart("mx1", at=mesh.now + 20)


def drain(mesh: Mesh) -> None:
    mesh.drain("mx1")


@pytest.mark.release
@pytest.mark.parametrize("interrupt", [kill, drain])
def test_the_rest_of_a_long_queue_does_not_wait_for_its_retries(monkeypatch, interrupt) -> None:
    monkeypatch.setattr(progress, "GRANT", 4)
    monkeypatch.setattr(waker, "GRANT", 4)
    with Mesh(sample_s=0) as mesh:
        mesh.host("main", reply_delay_s=1)
        mesh.relay("mx1", exits=["main"])
        mesh.relay("mx2", exits=["main"])
        mesh.answer("main", HostReply("451 4.3.0 Temporary local error", "mail"))
        for number in range(COUNT):
            mesh.send("mx1", [f"user{number}@example.net"], at=2 + number / 10)
        mesh.run(700)
        mesh.answer("main")
        assert mesh.run_until(lambda: mesh.delivered >= 3, 700)
        interrupt(mesh)
        mesh.run(90)
        assert mesh.delivered == COUNT
