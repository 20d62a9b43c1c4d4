"""A slow host holds neither the connections nor the places in memory of others, and gets no second copy of its mail."""

from pathlib import Path

import pytest

from router.decision import Hop
from smtp_edge.config.settings import QueueSettings
from smtp_edge.core.send.attempt import DeliveryTarget
from smtp_edge.simulation import Mesh
from smtp_edge.sinks.engine.mesh_router import MeshRouter
from tests.long_form import FULL
from tests.support.parts.clients import build_client
from tests.unit.smtp_edge.core.dispatch.fakes import Bench, Ordered, message
from tests.unit.smtp_edge.core.send.slow_servers import Slow, slow_server
from tests.waiting import until

SLOW_S, QUICK_S = 30.0, 0.5
PATIENT = QueueSettings(copies=1, free_bytes_min=0, active_max=400)


@pytest.mark.release
@pytest.mark.slow
def test_mail_of_another_route_does_not_wait_for_a_slow_host() -> None:
    soon_mps = 100 if FULL else 10
    with Mesh(seed=1, queue=PATIENT, sample_s=0) as mesh:
        mesh.host("slow", reply_delay_s=SLOW_S)
        mesh.host("quick")
        mesh.route("late", "late.test", "slow")
        mesh.route("default", "*", "quick")
        mesh.relay("a", exits=["slow", "quick"])
        mesh.load("a", 200, until=5, domain="late.test")
        mesh.load("a", soon_mps, until=60, domain="soon.test")
        mesh.run(61)
        soon = {name: at for name, at in mesh.ledger.accepted.items() if "soon.test" in name}
        assert len(mesh.ledger.accepted) - len(soon) > 2 * PATIENT.active_max
        assert len(soon) > 50 * soon_mps
        assert max(mesh.ledger.arrived[name] - at for name, at in soon.items()) < QUICK_S


@pytest.mark.slow
def test_a_route_uses_its_quick_host_while_the_slow_one_is_busy() -> None:
    load_s = 30 if FULL else 6
    with Mesh(seed=1, queue=PATIENT, sample_s=0) as mesh:
        mesh.host("slow", reply_delay_s=SLOW_S, connections_max=20)
        mesh.host("quick")
        mesh.relay("a", exits=["slow", "quick"])
        mesh.load("a", 200, until=load_s)
        mesh.run(load_s + 2)
        assert len(mesh.ledger.by_host["quick"]) > 0.98 * len(mesh.ledger.accepted)
        assert mesh.run_until(lambda: mesh.queued == 0, 2 * SLOW_S)
        assert (mesh.delivered, mesh.doubled) == (len(mesh.ledger.accepted), 0)


@pytest.mark.slow
def test_mail_waits_for_a_slot_without_asking_the_route_sinks(monkeypatch):
    asked, route = [], MeshRouter.route

    async def count(router, request):
        asked.append(request)
        return await route(router, request)

    monkeypatch.setattr(MeshRouter, "route", count)
    with Mesh(seed=1, sample_s=0) as mesh:
        mesh.host("slow", reply_delay_s=0.05, connections_max=1)
        mesh.relay("a", exits=["slow"])
        mesh.load("a", 50, until=1)
        mesh.run(1)
        assert mesh.queued > 10
        assert mesh.run_until(lambda: mesh.queued == 0, 5)
        assert (mesh.delivered, asked) == (len(mesh.ledger.accepted), [])


@pytest.mark.rfc("5321 4.5.3.2b")
@pytest.mark.slow
@pytest.mark.usefixtures("steady_monotonic")
async def test_a_host_that_thinks_long_after_the_final_dot_gets_one_copy(tmp_path: Path) -> None:
    """The configured times, ten minutes for this reply, are a hundred times those of the test."""
    assert (PATIENT.attempt_timeout_s, PATIENT.final_timeout_s) == (300, 600)
    slow = Slow(final_s=4.0)
    client = build_client(connect_timeout_s=5, attempt_timeout_s=3.0, final_timeout_s=6.0)
    async with slow_server(slow) as port, Bench(tmp_path, Ordered("host:slow"), client=client) as bench:
        bench.targets["host:slow"] = DeliveryTarget(Hop.parse("host:slow"), "127.0.0.1", port, tls="none")
        await bench.acceptor.accept(message())
        await until(lambda: bench.counters.relayed + bench.counters.deferred > 0)
        assert (bench.counters.relayed, slow.bodies) == (1, 1)
    await client.close()
