"""Distance and varying reply times, with the real router and dispatcher in virtual time."""

import pytest

from smtp_edge.simulation import Mesh


@pytest.mark.slow
@pytest.mark.parametrize("rate_mps", [0.3, 5])
@pytest.mark.parametrize(("near", "far"), [("b", "c"), ("c", "b")])
def test_light_mail_takes_the_nearer_of_two_relays(near: str, far: str, rate_mps: float) -> None:
    with Mesh(seed=1) as mesh:
        mesh.relay("a")
        for relay, latency_s in ((near, 0.005), (far, 0.1)):
            mesh.host(f"exit-{relay}")
            mesh.relay(relay, exits=[f"exit-{relay}"])
            mesh.way("a", relay, latency_s=latency_s)
        mesh.load("a", rate_mps, even=True)
        mesh.run(8)
        assert (mesh.taken("a", near) >= 2, mesh.taken("a", far)) == (True, 0)


@pytest.mark.release
@pytest.mark.slow
def test_the_distant_relay_gets_what_the_nearer_one_cannot_carry() -> None:
    with Mesh(seed=1) as mesh:
        mesh.relay("a")
        for relay, latency_s, capacity_mps in (("near", 0.005, 10), ("far", 0.1, 40)):
            mesh.host(f"exit-{relay}", capacity_mps)
            mesh.relay(relay, exits=[f"exit-{relay}"])
            mesh.way("a", relay, latency_s=latency_s)
        mesh.load("a", 25, even=True)
        mesh.run(20)
        assert mesh.throughput_mps(10, 20) > 23


@pytest.mark.slow
def test_a_host_whose_reply_times_vary_gets_all_its_connections() -> None:
    with Mesh(seed=1) as mesh:
        mesh.host("provider", reply_delay_s=1.0)
        mesh.relay("a", exits=["provider"])
        mesh.load("a", 70, even=True)
        mesh.run(10)
        assert mesh.inflight("a", "provider") == 50
