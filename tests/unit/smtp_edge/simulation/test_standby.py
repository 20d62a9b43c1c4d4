"""Only a few members connect to an account with small limits, and a machine's workers test a host only once."""

import math

import pytest

from smtp_edge.config.settings import QueueSettings
from smtp_edge.simulation import HostReply, Mesh
from tests.long_form import for_release

pytestmark = pytest.mark.slow

NAMES = [f"r{number}" for number in range(7)]


def share_account(mesh, limits=("14/second",), **keys):
    mesh.host("ses", limits=limits, reply_delay_s=0.1, **keys)
    for name in NAMES:
        mesh.relay(name, exits=["ses"])


def list_users(mesh, names=NAMES):
    return [name for name in names if mesh.relays[name].edge_state("host:ses") != "standby"]


def load_all(mesh, names, total_mps, until=math.inf):
    for name in names:
        mesh.load(name, total_mps / len(names), since=mesh.now, until=until, even=True)


@pytest.mark.release
def test_three_users_carry_the_whole_rate(mesh):
    share_account(mesh)
    mesh.run(3)
    load_all(mesh, NAMES, total_mps=18)
    refused_while_connecting = mesh.run(4).throttled("ses")
    mesh.run(8)
    assert [name for name in NAMES if mesh.taken(name, "ses")] == list_users(mesh)
    assert len(list_users(mesh)) == 3
    assert mesh.throughput_mps(7, 15) > 0.88 * 14
    assert mesh.throttled("ses") == refused_while_connecting
    assert not [finding for finding in mesh.health() if "exit" in finding.cause]


def test_the_cluster_opens_no_more_connections_than_allowed(mesh):
    share_account(mesh, limits=(), connections_max=2, hidden_connections_max=2)
    mesh.run(3)
    load_all(mesh, NAMES, total_mps=30)
    mesh.run(6)
    assert mesh.delivered > 50
    assert not mesh.throttled("ses")


@pytest.mark.release
@pytest.mark.parametrize("fault", ["kill", "drain", *for_release("stop", "freeze", "cut off", "block")])
def test_another_member_takes_the_place_of_a_user(mesh, fault):
    share_account(mesh, limits=["14/second", "1000/day"])
    mesh.run(3)
    user = list_users(mesh)[0]
    others = [name for name in NAMES if name != user]
    load_all(mesh, others, total_mps=16, until=22)
    mesh.run(3)
    {
        "kill": lambda: mesh.kill(user),
        "stop": lambda: mesh.stop(user),
        "freeze": lambda: mesh.freeze(user, for_s=60),
        "cut off": lambda: mesh.partition([user], others),
        "block": lambda: mesh.block(user, "ses"),
        "drain": lambda: mesh.drain(user),
    }[fault]()
    mesh.run(19)
    assert mesh.throughput_mps(16, 25) > 0.8 * 14
    assert mesh.run_until(lambda: len(list_users(mesh, others)) == 3, 20)  # the backlog has had a sole user
    assert not mesh.lost


def test_a_member_that_may_not_pass_its_mail_on_stays_a_user(mesh):
    share_account(mesh)
    mesh.route("default", via=["ses"], transit=False)
    mesh.run(4)
    assert list_users(mesh) == NAMES


def test_a_member_stays_a_user_if_one_of_its_routes_may_not_pass_mail_on(mesh):
    share_account(mesh)
    mesh.route("private", ["private.test"], via=["ses"], transit=False)
    mesh.route("default", via=["ses"])
    mesh.run(4)
    assert list_users(mesh) == NAMES


@pytest.mark.release
def test_a_member_that_reaches_no_user_becomes_one(mesh):
    share_account(mesh, limits=["14/second", "140/day"])
    mesh.run(3)
    users = list_users(mesh)
    alone = next(name for name in NAMES if name not in users)
    mesh.partition([alone], [name for name in NAMES if name != alone])
    mesh.run(10)
    for name in (alone, users[0]):
        mesh.load(name, rate_mps=10, since=mesh.now, until=mesh.now + 15, even=True)
    mesh.run(80)  # the users take turns at the last few messages
    assert mesh.taken(alone, "ses") == 140 // len(NAMES)
    assert mesh.delivered == 140


def test_a_pin_makes_a_member_a_user(mesh):
    share_account(mesh)
    mesh.run(3)
    name = next(name for name in NAMES if name not in list_users(mesh))
    mesh.pin(name, "default", "ses", for_s=5)
    mesh.send(name, ["ann@example.org"], at=4)
    mesh.run(4)
    assert mesh.taken(name, "ses") == 1
    mesh.run(4)
    assert name not in list_users(mesh)


@pytest.mark.release
def test_the_users_are_few_again_after_an_outage_of_the_host(mesh):
    share_account(mesh)
    mesh.run(3)
    users = list_users(mesh)
    load_all(mesh, NAMES, total_mps=4)
    mesh.kill("ses", at=4)
    mesh.restart("ses", at=10)
    mesh.run(20)
    assert list_users(mesh) == users
    assert mesh.queued < 5


def test_only_one_worker_retries_a_host_that_is_down(mesh):
    mesh.host("ses")
    mesh.relay("a", exits=["ses"], workers=4)
    mesh.load("a", rate_mps=8, even=True)
    mesh.kill("ses", at=4)
    mesh.run(10)
    assert len(list_users(mesh, mesh.relays)) == 1
    assert any(finding.cause == "exit-down" for finding in mesh.health())
    mesh.restart("ses")
    mesh.run(4)
    assert [relay.edge_state("host:ses") for relay in mesh.relays.values()] == ["up"] * 4
    assert mesh.queued < 3


@pytest.mark.release
def test_a_slow_host_that_workers_share_does_not_keep_the_end_of_a_burst(mesh):
    mesh.host("cheap", 1, reply_delay_s=0.2, reply_spread=0.25)
    mesh.host("dear", 12, reply_delay_s=0.1, reply_spread=0.25, cost=10)
    mesh.relay("a", exits=["cheap", "dear"], workers=8)
    for number in range(390):
        mesh.send("a", ["ann@example.org"], at=0.5 * number / 390)
    assert mesh.run_until(lambda: mesh.delivered == 390, limit_s=1.25 * 390 / 13)


@pytest.mark.release
def test_no_member_stays_suspended_after_the_account_works_again(mesh):
    share_account(mesh)
    mesh.run(3)
    users = list_users(mesh)
    load_all(mesh, NAMES, total_mps=3)
    mesh.answer("ses", HostReply("554 5.7.1 Your account has been suspended", at="mail"), at=5)
    mesh.answer("ses", at=25)
    mesh.run(90)
    assert mesh.queued < 3
    assert not [finding for finding in mesh.health() if finding.cause == "exit-refusing"]
    assert list_users(mesh) == users


@pytest.mark.release
def test_the_backup_takes_mail_while_the_users_take_turns_at_the_last_of_a_quota(mesh):
    mesh.host("spare", backup=True)
    mesh.host("ses", limits=["14/second", "40/day"], reply_delay_s=0.1)
    for name in NAMES:
        mesh.relay(name, exits=["ses", "spare"])
    mesh.load(NAMES[0], rate_mps=64, since=3, until=4, even=True)
    mesh.run(20)
    assert not mesh.queued
    assert 40 - len(NAMES) <= len(mesh.ledger.by_host["ses"]) <= 40


def test_a_worker_that_must_defer_all_mail_for_lack_of_a_keeper_is_no_user_for_others():
    with Mesh(queue=QueueSettings(copies=2, copies_missing="defer", free_bytes_min=0)) as mesh:
        mesh.host("ses", connections_max=1)
        mesh.relay("a", exits=["ses"], workers=2)
        mesh.relay("b")
        workers = ["a-1", "a-2"]
        assert len(list_users(mesh.run(5), workers)) == 1
        mesh.stop("b")
        assert mesh.run_until(lambda: list_users(mesh, workers) == workers, 20)
        mesh.restart("b")
        assert mesh.run_until(lambda: len(list_users(mesh, workers)) == 1, 30)
