"""A relay that is gone leaves its rate to the others, and one that has stopped leaves them its quota too."""

import pytest

pytestmark = pytest.mark.slow


def share_account(mesh, names, *limits, workers=1):
    mesh.host("ses", limits=limits, reply_delay_s=0.1)
    for name in names:
        mesh.relay(name, exits=["ses"], workers=workers)


def send(mesh, relay, count, at):
    for _ in range(count):
        mesh.send(relay, ["ann@example.org"], at=at)


def test_a_stopped_relay_leaves_its_rate_at_once(mesh):
    share_account(mesh, "ab", "14/second")
    mesh.load("a", rate_mps=16, even=True)
    mesh.stop("b", at=4)
    mesh.run(12)
    assert mesh.throughput_mps(6, 12) > 0.9 * 14
    assert not mesh.throttled("ses")


def test_the_majority_uses_the_rate_of_a_dead_relay(mesh):
    share_account(mesh, "abc", "14/second")
    mesh.load("a", rate_mps=16, even=True)
    mesh.kill("c", at=4)
    mesh.run(16)
    assert mesh.throughput_mps(10, 16) > 0.9 * 14
    assert not mesh.throttled("ses")


@pytest.mark.release
def test_without_a_majority_a_machine_keeps_its_half_whatever_its_workers(mesh):
    share_account(mesh, "ab", "14/second", workers=4)
    mesh.load("a", rate_mps=10, even=True)
    mesh.kill("b", at=4)
    mesh.run(16)
    assert 6 <= mesh.throughput_mps(10, 16) <= 7


@pytest.mark.release
def test_the_majority_returns_to_its_part_when_the_provider_refuses(mesh):
    share_account(mesh, "abc", "15/second")
    for name in "ac":
        mesh.load(name, rate_mps=12, even=True)
    mesh.partition(["a", "b"], ["c"], at=4)
    mesh.run(25)
    refused = mesh.throttled("ses")
    mesh.run(15)
    assert mesh.throttled("ses") == refused > 0
    assert mesh.throughput_mps(25, 40) > 12


def test_a_stopped_relay_keeps_no_part_of_a_quota(mesh):
    share_account(mesh, "ab", "40/day")
    send(mesh, "b", count=10, at=2)
    mesh.stop("b", at=6)
    send(mesh, "a", count=40, at=20)
    mesh.run(30)
    assert (mesh.delivered, mesh.throttled("ses")) == (40, 0)


def test_a_dead_relay_keeps_its_part_of_a_quota(mesh):
    share_account(mesh, "abc", "30/day")
    mesh.kill("c", at=4)
    send(mesh, "a", count=30, at=20)
    mesh.run(40)
    assert mesh.delivered == 20


def test_a_stopped_relay_that_returns_cut_off_uses_none_of_the_quota(mesh):
    share_account(mesh, "ab", "40/day")
    mesh.stop("b", at=4)
    mesh.partition(["a"], ["b"], at=8)
    mesh.restart("b", at=10)
    send(mesh, "a", count=30, at=12)
    send(mesh, "b", count=30, at=25)
    mesh.run(60)
    assert (mesh.accepted, mesh.delivered) == (60, 30)
    mesh.heal()
    mesh.run(60)
    assert (mesh.delivered, mesh.throttled("ses")) == (40, 0)


@pytest.mark.parametrize("others", ["", "b"])
def test_a_removed_worker_leaves_the_rest_of_a_quota_although_nobody_heard_it_stop(mesh, others):
    share_account(mesh, "a", "40/day", workers=2)
    for name in others:
        mesh.relay(name, exits=["ses"])
    send(mesh, "a-2", count=10, at=2)
    mesh.run(10).kill("a")
    mesh.run(1)
    for name in ("a-1", "a-2"):
        mesh.relays[name].set_workers(1)
    mesh.restart("a")
    send(mesh, "a", count=40, at=30)
    mesh.run(50)
    assert (mesh.delivered, mesh.throttled("ses")) == (40, 0)
    assert {finding.cause for finding in mesh.health()} == {"quota"}
