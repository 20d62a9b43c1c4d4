"""Backlogs in a cluster: all exits finish together, no mail wanders or stays behind, and other mail gets past."""

import itertools
from collections.abc import Sequence
from pathlib import Path

import pytest

from smtp_edge.simulation import HostReply, Mesh
from tests.long_form import for_release

pytestmark = [pytest.mark.slow, pytest.mark.mesh(sample_s=0)]

NODE = """
[node]
name = "{name}"

[[smart_host]]
name = "provider"
{provider}

[[route]]
name = "accounts"
domains = ["urgent.example"]
priority = "high"
via = ["provider"]

[[route]]
name = "default"
via = ["provider"]
"""


def send_burst(mesh: Mesh, relay: str, count: int) -> None:
    """Submit the messages of one sender within the first half second."""
    for number in range(count):
        mesh.send(relay, ["ann@example.org"], sender="news@example.org", at=0.5 * number / count)


def deliver_burst(mesh: Mesh, relay: str, count: int) -> float:
    """Return the seconds that the cluster needs for a burst."""
    send_burst(mesh, relay, count)
    assert mesh.run_until(lambda: mesh.delivered == count, 120)
    return mesh.now


def add_relays(mesh: Mesh, **capacities_mps: float) -> None:
    """Declare relays, each with a host of its own unless its capacity is 0."""
    for relay, capacity_mps in capacities_mps.items():
        if capacity_mps:
            mesh.host(f"exit-{relay}", capacity_mps)
        mesh.relay(relay, exits=[f"exit-{relay}"] if capacity_mps else [])


def set_apart(mesh: Mesh, here: Sequence[str], there: Sequence[str], round_trip_s: float) -> None:
    for one, other in itertools.product(here, there):
        mesh.way(one, other, latency_s=round_trip_s / 2)
        mesh.way(other, one, latency_s=round_trip_s / 2)


def test_a_relay_with_a_slow_exit_gets_only_its_part_of_a_burst(mesh: Mesh) -> None:
    add_relays(mesh, a=20, b=1)
    assert deliver_burst(mesh, "a", 420) < 22.5  # the hosts need 20 s
    assert 15 <= mesh.taken("a", "b") <= 30  # its part is 20


def test_a_burst_passes_no_relay_without_an_exit(mesh: Mesh) -> None:
    add_relays(mesh, a=10, b=10, c=0, d=0, e=0)
    assert deliver_burst(mesh, "a", 240) < 14.5  # the hosts need 12 s
    assert mesh.ledger.transfers == mesh.taken("a", "b") < 140


def test_the_end_of_a_burst_does_not_stay_at_a_relay_between_two_sites(mesh: Mesh) -> None:
    add_relays(mesh, a=2, b=0, c=2)
    set_apart(mesh, "ab", "c", 0.2)
    assert deliver_burst(mesh, "a", 100) < 30  # the hosts need 25 s


def test_a_distant_exit_takes_what_exceeds_the_limit_of_the_near_one(mesh: Mesh) -> None:
    mesh.host("near", limits=["30/minute"])
    mesh.relay("a", exits=["near"])
    add_relays(mesh, b=10)
    set_apart(mesh, "a", "b", 0.15)
    mesh.load("a", rate_mps=1, even=True)
    mesh.run(80)
    assert mesh.delay_s(95) < 3
    assert mesh.throttled("near") == 0


def test_a_host_has_its_connections_back_half_a_minute_after_three_restarts(mesh: Mesh) -> None:
    mesh.host("main", reply_delay_s=0.8)  # one connection carries a quarter of the load
    mesh.host("small", capacity_mps=1)
    mesh.relay("a", exits=["main", "small"])
    mesh.load("a", rate_mps=5, even=True)
    for at in (4, 11, 18):
        mesh.kill("main", at=at)
        mesh.restart("main", at=at + 2)
    mesh.run(60)
    assert mesh.throughput_mps(50, 60) > 4.5
    assert mesh.queued < 10


@pytest.mark.parametrize("entry", ["a", *for_release("c")])
def test_urgent_mail_overtakes_a_backlog_at_another_relays_exit(mesh: Mesh, tmp_path: Path, entry: str) -> None:
    mesh.host("provider", capacity_mps=10)
    for name in "abc":
        path = tmp_path / f"{name}.toml"
        provider = 'host = "provider.test"' if name == "b" else "elsewhere = true"
        path.write_text(NODE.format(name=name, provider=provider))
        mesh.node(path)
    send_burst(mesh, "a", 220)
    mesh.load(entry, rate_mps=1, since=4, until=14, even=True, domain="urgent.example", sender="news@example.org")
    mesh.run(16)
    assert mesh.queued > 50
    assert mesh.delay_s(95, 4, 14) < 2


@pytest.mark.parametrize("entry", ["b", *for_release("c")], ids=["the relay with the exit", "a third relay"])
def test_the_backlog_of_one_relay_does_not_shut_out_the_mail_of_another(mesh: Mesh, entry: str) -> None:
    add_relays(mesh, a=0, b=10, c=0)
    send_burst(mesh, "a", 220)
    mesh.load(entry, rate_mps=2, since=4, until=14, even=True, sender="news@example.org")
    mesh.run(17)
    assert mesh.queued > 50
    assert mesh.delay_s(95, 4, 14) < 3


@pytest.mark.release
@pytest.mark.parametrize(
    ("here", "there"),
    [(["quick"], ["slow"]), *for_release(([], ["slow"]), (["quick", "slow"], []))],
    ids=["beside", "alone", "own"],
)
def test_a_host_whose_replies_come_late_and_together_is_used_fully(mesh: Mesh, here: list, there: list) -> None:
    mesh.host("quick", capacity_mps=2)
    mesh.host("slow", capacity_mps=200, reply_delay_s=4, reply_spread=0, connections_max=20)
    mesh.relay("a", exits=here)
    mesh.relay("b", exits=there)
    send_burst(mesh, "a", 400)
    before = len(mesh.run(20).ledger.by_host["slow"])
    assert len(mesh.run(24).ledger.by_host["slow"]) - before > 100  # 120 are possible


def test_light_mail_avoids_a_relay_whose_host_answers_slowly(mesh: Mesh) -> None:
    add_relays(mesh, a=0, b=20)
    mesh.host("slow", reply_delay_s=5)
    mesh.relay("c", exits=["slow"])
    mesh.load("a", rate_mps=2, even=True)
    before = mesh.run(15).taken("a", "c")
    assert mesh.run(30).taken("a", "c") - before <= 7


def test_a_host_that_defers_mail_is_not_approached_through_another_relay(mesh: Mesh) -> None:
    mesh.host("provider", replies=[HostReply(451, "mail", text="local error in processing")])
    mesh.relay("a", exits=["provider"])
    mesh.relay("b", exits=["provider"])
    mesh.load("a", rate_mps=2, even=True)
    assert mesh.run(10).taken("a", "b") == 0
