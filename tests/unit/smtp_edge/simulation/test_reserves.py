"""A link that `[[link]]` declares as a backup carries mail, copies and gossip only while no other path works.

branch ─ office ─ gateway ─ main
   └──── reserve ────┘
"""

import pytest

from gossip.status import EventKind, MemberState
from smtp_edge.base.monitoring.causes import WARNING, Cause
from smtp_edge.simulation import HostReply, Mesh
from smtpmesh.admin.v1 import admin_pb2 as pb
from tests.long_form import for_release
from tests.unit.smtp_edge.simulation.admin_calls import ask_for

pytestmark = pytest.mark.slow

FAILS_AT = 10
REFUSAL = HostReply("554 5.7.1 Your account is suspended", "mail")


def declare(mesh, *, rate_mps=1.0, workers=1, **main):
    mesh.host("main", reply_delay_s=0.05, **main)
    mesh.relay("branch", workers=workers)
    mesh.relay("office")
    mesh.relay("gateway", exits=["main"], workers=workers)
    mesh.link("gate*", "b*", backup=True)
    if rate_mps:
        mesh.load("branch", rate_mps, even=True)


def declare_two_providers(mesh, **near):
    """Give the office a provider of its own, and leave the reserve as the only way to the gateway."""
    mesh.host("near", reply_delay_s=0.05, **near)
    mesh.host("far", reply_delay_s=0.05)
    mesh.relay("branch")
    mesh.relay("office", exits=["near"], no_direct_link=["gateway"])
    mesh.relay("gateway", exits=["far"], no_direct_link=["office"])
    mesh.link("branch", "gateway", backup=True)


def list_texts(mesh, cause, relay="branch"):
    return [finding.text for finding in mesh.health(relay) if finding.cause == cause and finding.level is WARNING]


def find_member(mesh, at, name):
    return next(member for member in mesh.relays[at].node.gossip.members() if member.name == name)


def get_session(mesh, at, peer):
    return mesh.relays[at].node.gossip._machine.session(find_member(mesh, at, peer).node_id)


FAILURES = {
    "cut": (lambda mesh: mesh.partition(["branch"], ["office"]), Mesh.heal, "the link from branch to office is down"),
    "blocked": (lambda mesh: mesh.block("branch", "office"), Mesh.heal, "the link from branch to office is down"),
    "further on": (
        lambda mesh: mesh.partition(["office"], ["gateway"]),
        Mesh.heal,
        "the link from office to gateway is down",
    ),
    "hangs": (
        lambda mesh: mesh.hang("office", "data", relays=["branch"]),
        lambda mesh: mesh.recover("office"),
        "the link from branch to office",
    ),
    "dead": (
        lambda mesh: mesh.kill("office"),
        lambda mesh: mesh.restart("office"),
        "the link from branch to office is down, and that node is unreachable",
    ),
    "drained": (lambda mesh: mesh.drain("office"), lambda mesh: mesh.undrain("office"), "office takes no mail"),
}


@pytest.mark.parametrize("failure", ["cut", "hangs", "dead", *for_release("blocked", "further on", "drained")])
def test_mail_takes_the_reserve_only_during_a_failure_which_the_warning_names(mesh, failure):
    fail, repair, cause = FAILURES[failure]
    declare(mesh)
    mesh.run(FAILS_AT)
    assert (mesh.taken("branch", "gateway"), mesh.health("branch")) == (0, [])
    fail(mesh)
    mesh.run(40)
    assert mesh.delay_s(75, since=FAILS_AT + 25, until=FAILS_AT + 35) < 1
    (text,) = list_texts(mesh, Cause.RESERVE_IN_USE)
    assert text.startswith("mail of branch takes the reserve link to gateway, because ")
    assert cause in text
    repair(mesh)
    taken = mesh.run(45).taken("branch", "gateway")
    mesh.run(35)
    assert (mesh.taken("branch", "gateway"), mesh.lost, mesh.doubled) == (taken, 0, 0)
    assert mesh.health("branch") == []


def test_a_link_without_backup_carries_the_mail_of_the_shortest_path(mesh):
    mesh.host("main")
    mesh.relay("branch")
    mesh.relay("office")
    mesh.relay("gateway", exits=["main"])
    mesh.link("branch", "gateway")
    mesh.load("branch", 2)
    assert mesh.run(5).taken("branch", "gateway") == mesh.delivered > 0


@pytest.mark.parametrize("priority", ["normal", "high"])
def test_a_reserve_takes_no_overflow(mesh, priority):
    declare(mesh, rate_mps=20)
    mesh.route("default", priority=priority, overflow_after_s=1)
    mesh.way("branch", "office", capacity_mps=5)
    mesh.run(20)
    assert mesh.queued > 200
    assert mesh.taken("branch", "gateway") == 0


@pytest.mark.parametrize("near", [{}, {"cost": 10}, {"backup": True}, {"capacity_mps": 1}])
def test_any_working_provider_comes_before_one_behind_the_reserve(mesh, near):
    declare_two_providers(mesh, **near)
    mesh.load("branch", 3)
    assert mesh.run(20).delivered > 10
    assert mesh.taken("branch", "gateway") == 0


def test_a_refused_account_opens_the_reserve_to_another_provider(mesh):
    declare_two_providers(mesh)
    mesh.load("branch", 2, until=40)
    mesh.answer("near", REFUSAL, at=FAILS_AT)
    mesh.run(35)
    assert list_texts(mesh, Cause.RESERVE_IN_USE) == [
        "mail of branch takes the reserve link to gateway, because no other path leads to a host that takes it"
    ]
    assert mesh.run_until(lambda: mesh.now > 40 and mesh.delivered == mesh.accepted, 30)


def test_a_refused_account_opens_no_reserve_to_the_same_provider(mesh):
    declare(mesh)
    mesh.answer("main", REFUSAL, at=FAILS_AT)
    assert mesh.run(90).taken("branch", "gateway") == 0


@pytest.mark.parametrize("chooser", ["table", "direct", "fallback"])
def test_named_hosts_and_direct_mail_spare_the_reserve_too(mesh, chooser):
    mesh.host("main")
    mesh.mx("site")
    mesh.route("default", via=["mx", "main"] if chooser == "fallback" else ["mx"])
    if chooser == "table":
        mesh.sink("transport", tables="static:{smtp:[a]}", hosts={"[a]": "main"})
    mesh.relay("branch", reaches_mx=False)
    mesh.relay("office", reaches_mx=False)
    mesh.relay("gateway", exits=["main"], reaches_mx=chooser == "direct")
    mesh.link("branch", "gateway", backup=True)
    mesh.load("branch", 2, until=25)
    assert mesh.run(FAILS_AT).delivered > 10
    assert mesh.taken("branch", "gateway") == 0
    mesh.kill("office")
    assert mesh.run(25).taken("branch", "gateway") > 20


def test_the_warning_lasts_through_an_outage_with_rare_mail(mesh):
    declare(mesh, rate_mps=0)
    mesh.kill("office", at=1)
    mesh.send("branch", ["ann@example.net"], at=5)
    assert list_texts(mesh.run(10), Cause.RESERVE_IN_USE)
    assert list_texts(mesh.run(50), Cause.RESERVE_IN_USE)


@pytest.mark.parametrize(("workers", "hellos_max"), [(1, 6), *for_release((2, 2))])
def test_an_idle_reserve_carries_only_rare_hellos(mesh, workers, hellos_max):
    declare(mesh, workers=workers)
    here, there = ("branch", "gateway") if workers == 1 else ("branch-1", "gateway-2")
    session = get_session(mesh.run(FAILS_AT), here, there)
    hellos = session.hellos_sent
    flushed_at = session.flushed_at
    mesh.run(100)
    assert get_session(mesh, here, there) is session
    assert 0 < session.hellos_sent - hellos <= hellos_max
    assert session.flushed_at == flushed_at


def test_no_node_seems_lost_when_the_good_line_fails(mesh):
    declare(mesh)
    mesh.run(FAILS_AT + 15)

    def count_lost():
        events = (relay.node.gossip.stats().events for relay in mesh.relays.values())
        return sum(counts.get(EventKind.NODE_UNREACHABLE.value, 0) for counts in events)

    before = count_lost()
    mesh.partition(["branch"], ["office"])
    mesh.run(30)
    assert count_lost() == before
    assert not get_session(mesh, "branch", "gateway").is_resting
    mesh.heal()
    assert mesh.run_until(lambda: get_session(mesh, "branch", "gateway").is_resting, 15)


def test_a_resting_reserve_hides_no_death(mesh):
    declare(mesh, rate_mps=0)
    mesh.run(FAILS_AT).partition(["branch"], ["office", "gateway"])
    assert mesh.run_until(lambda: find_member(mesh, "office", "branch").state is MemberState.UNREACHABLE, 12)


@pytest.mark.parametrize(("only_mail", "limit_s"), [(False, 120), *for_release((True, 400))])
def test_the_failure_of_an_idle_reserve_is_told(mesh, only_mail, limit_s):
    declare(mesh, rate_mps=0)
    mesh.run(FAILS_AT)
    if only_mail:
        mesh.block("branch", "gateway")
    else:
        mesh.partition(["branch"], ["gateway"])
    for _ in range(limit_s // 20):
        mesh.run(20)
        assert find_member(mesh, "branch", "gateway").state in (MemberState.UP, MemberState.REACHABLE)
    (text,) = list_texts(mesh, Cause.LINK_DOWN)
    assert text.startswith("the reserve link to gateway is down, although that node runs")


def test_gossip_of_a_large_cluster_finds_the_one_good_line(mesh):
    mesh.host("main")
    mesh.relay("branch")
    mesh.relay("office")
    for number in range(10):
        mesh.relay(f"gw{number}", exits=["main"])
    mesh.link("branch", "gw*", backup=True)
    gossip = mesh.run(FAILS_AT).relays["branch"].node.gossip
    assert list(map(gossip.name_of, gossip.peers())) == ["office"]


@pytest.mark.parametrize("seed", [1, *for_release(2, 3)])
def test_second_copies_spare_the_reserve_and_move_back(seed):
    with Mesh(seed=seed, copies=2) as mesh:
        declare(mesh)

        def list_keepers():
            return [mesh.relays[name].node.copies.status().keeper for name in ("branch", "gateway")]

        mesh.run(FAILS_AT)
        assert list_keepers() == ["office", "office"]
        mesh.partition(["branch"], ["office"])
        mesh.run(40)
        assert list_keepers() == ["gateway", "office"]
        mesh.heal()
        assert mesh.run_until(lambda: list_keepers() == ["office", "office"], 60)
        assert (mesh.lost, mesh.doubled) == (0, 0)


def test_routes_explain_and_what_if_show_the_reserve(mesh):
    declare(mesh)
    mesh.run(FAILS_AT)
    (route,) = ask_for(mesh, "GetRoutes", "branch").routes
    hops = [(hop.label, hop.verdict, hop.is_reserve) for hop in route.next_hops]
    assert hops == [("office", "chosen", False), ("gateway", "reserve", True)]
    assert route.remote_hosts[0].paths == ["branch -> office -> gateway -> host:main"]
    paths = ask_for(mesh, "Explain", "branch", address="ann@example.net").paths
    assert paths == ["branch -> office -> gateway -> host:main", "branch -> gateway -> host:main (reserve)"]
    (forecast,) = ask_for(mesh, "WhatIf", "branch", down=["office"], at=["branch"], load_mps=1).classes

    def list_transfers(part: pb.Forecast):
        return {(item.sender.name, item.receiver.name, item.is_reserve) for item in part.transfers}

    assert list_transfers(forecast.now) == {("branch", "office", False), ("office", "gateway", False)}
    assert list_transfers(forecast.then) == {("branch", "gateway", True)}
    mesh.kill("office")
    (route,) = ask_for(mesh.run(5), "GetRoutes", "branch").routes
    assert route.next_hops[0].reason == "no other path works, so the mail takes a reserve"
    assert route.remote_hosts[0].paths == ["branch -> gateway -> host:main (reserve)"]


def test_a_pattern_that_matches_no_node_is_a_warning(mesh):
    declare(mesh, rate_mps=0)
    mesh.link("branch", "gw*", backup=True)
    assert list_texts(mesh.run(3), Cause.LINK_UNMATCHED) == ["gw* in [[link]] matches no node of the cluster"]


def test_the_section_of_a_shared_file_applies(mesh, tmp_path):
    (tmp_path / "cluster.toml").write_text(
        '[[smart_host]]\nname = "main"\nhost = "smtp.example.net"\n[[route]]\nvia = ["main"]\n'
        '[[link]]\nbetween = ["mx1", "mx3"]\nbackup = true\n'
    )
    mesh.cluster(tmp_path / "cluster.toml", 3)
    mesh.separate("mx1", "main", refuse=True)
    mesh.separate("mx2", "main", refuse=True)
    mesh.load("mx1", 2, since=5)
    assert mesh.run(15).delivered > 10
    assert mesh.taken("mx1", "mx3") == 0
