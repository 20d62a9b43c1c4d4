"""A host that answers probes and finishes no mail is left within seconds, and one that only looks so is not."""

import pytest

from smtp_edge.base.monitoring.causes import CRITICAL, WARNING
from smtpmesh.admin.v1 import admin_pb2 as pb
from tests.bench.lab.rule_scenarios import all_hosts_slow_down
from tests.long_form import for_release
from tests.unit.smtp_edge.simulation.admin_calls import ask

BEGINS = 6
"""When the faults begin. Each relay has learned the usual times by then."""


def declare(mesh, relays="a", via=("main", "backup"), rate_mps=0.5, **main):
    mesh.host("main", **{"reply_delay_s": 0.05, "reply_spread": 0.05} | main)
    mesh.host("backup", reply_delay_s=0.05, reply_spread=0.05, cost=100)
    mesh.route("urgent", ["urgent.example"], via=["main", "backup"], priority="high")
    mesh.route("default", via=via)
    for name in relays:
        mesh.relay(name, exits=["main", "backup"])
        mesh.load(name, 1, until=BEGINS - 1, even=True)
    if rate_mps:
        mesh.load("a", rate_mps, since=BEGINS, even=True)


def count_late(mesh, late_s=8):
    return sum(delay_s > late_s for delay_s in mesh.ledger.delays(BEGINS, mesh.now, mesh.now))


def list_findings(mesh):
    return [(finding.cause, finding.subject, finding.level) for finding in mesh.health()]


@pytest.mark.quick
@pytest.mark.parametrize("chooser", ["route", "table", "fallback"])
@pytest.mark.parametrize("stage", ["mail", "rcpt", "data"])
def test_mail_leaves_a_hang_before_the_dot(mesh, stage, chooser):
    declare(mesh, via={"route": ["main", "backup"], "table": ["mx"], "fallback": ["mx", "main", "backup"]}[chooser])
    mesh.mx("site", blocks=["a"])
    if chooser == "table":
        mesh.sink("transport", tables="static:{smtp:[a] [b]}", hosts={"[a]": "main", "[b]": "backup"})
    mesh.hang("main", stage, since=BEGINS)
    mesh.run(26)
    assert (count_late(mesh), mesh.doubled) == (0, 0)
    assert count_late(mesh, 5) == 2
    assert ("exit-hangs", "main", WARNING) in list_findings(mesh)


@pytest.mark.slow
def test_few_messages_meet_a_hang_after_the_dot_and_the_host_gets_its_mail_back(mesh):
    declare(mesh, rate_mps=0.2)
    mesh.hang("main", "dot", keeps=False, since=BEGINS, until=180)
    mesh.run(179)
    assert count_late(mesh) == 4
    assert mesh.run_until(lambda: mesh.ledger.count_of("main", since=181) >= 2, 100)
    assert (mesh.doubled, list_findings(mesh)) == (0, [])


@pytest.mark.slow
def test_routes_why_and_health_name_the_step(mesh):
    declare(mesh)
    mesh.hang("main", "dot", since=BEGINS)
    mesh.run(20)
    (route,) = ask(mesh, "GetRoutes", pb.GetRoutesRequest(class_id="default")).routes
    backup, main = route.next_hops
    assert (backup.verdict, main.state, [tier.state for tier in route.tiers]) == ("chosen", "hanging", ["out", "first"])
    assert main.reason.startswith("it hangs at the final dot, next trial in ")
    assert main.reliability < 0.9
    queue_id = ask(mesh, "GetQueue", pb.GetQueueRequest()).deliveries[0].queue_id
    assert "hangs at the final dot" in ask(mesh, "Why", pb.WhyRequest(queue_id=queue_id)).deliveries[0].answer
    assert "hangs at the final dot" in mesh.health()[0].text


@pytest.mark.slow
@pytest.mark.parametrize("stranger", [False, True])
def test_health_names_the_only_host_although_a_single_message_hangs(mesh, stranger):
    declare(mesh, via=["main"], rate_mps=0)
    mesh.hang("main", "rcpt", since=BEGINS)
    mesh.load("a", 1, since=BEGINS, until=BEGINS + 1.5, even=True, stranger=stranger)
    assert list_findings(mesh.run(35)) == [("exit-hangs", "main", WARNING)]
    assert list_findings(mesh.run(10)) == [("exit-hangs", "main", CRITICAL)]
    assert mesh.inflight("a", "main") == 1


@pytest.mark.slow
def test_what_two_nodes_have_suffered_spares_the_third(mesh):
    declare(mesh, "abc", rate_mps=0)
    mesh.hang("main", "dot", keeps=False, since=BEGINS)
    for name, at in (("a", 7), ("b", 8), ("c", 16)):
        mesh.send(name, "ann@example.org", at=at)
    assert mesh.run(17).taken("c", "backup") == 1


@pytest.mark.slow
def test_a_fault_of_one_link_stays_that_nodes(mesh):
    declare(mesh, "ab")
    mesh.hang("main", "rcpt", relays=["a"], since=BEGINS)
    mesh.send("b", "ann@example.org", at=25)
    mesh.run(75)
    assert (mesh.taken("b", "backup"), mesh.ledger.count_of("backup", since=60), count_late(mesh)) == (0, 0, 0)


@pytest.mark.slow
def test_a_node_without_exits_avoids_a_host_that_hangs_behind_a_peer_and_returns_to_it(mesh):
    mesh.host("main")
    mesh.host("backup", cost=100)
    for name, exits in (("a", []), ("b", ["main"]), ("c", ["backup"])):
        mesh.relay(name, exits)
    mesh.load("a", 0.5, even=True)
    mesh.hang("main", "rcpt", since=BEGINS, until=30)
    mesh.run(60)
    assert (count_late(mesh), mesh.ledger.count_of("backup", since=50)) == (0, 0)


@pytest.mark.slow
def test_urgent_mail_is_no_test_while_other_mail_comes(mesh):
    declare(mesh, rate_mps=0.1)
    mesh.hang("main", "dot", keeps=False, since=BEGINS)
    mesh.load("a", 1, domain="urgent.example", since=55, even=True)
    mesh.run(75.5)
    assert mesh.relays["a"].node.store.backlog_counts().get("default") == 3


@pytest.mark.slow
@pytest.mark.parametrize(("stage", "until"), [("dot", 400), *for_release(("rcpt", 400))])
def test_a_lasting_change_becomes_the_usual_time(mesh, stage, until):
    declare(mesh, rate_mps=0.1)
    mesh.hang("main", stage, delay_s=8, since=BEGINS)
    assert mesh.run(50).shares()["backup"] > 0
    assert mesh.run(until).ledger.count_of("backup", since=until) == 0


@pytest.mark.slow
def test_if_all_hosts_are_slow_each_gets_many_messages_at_once(mesh):
    all_hosts_slow_down(mesh)
    mesh.run(100)
    assert max(mesh.ledger.delays(30, 100, mesh.now)) < 8
    assert min(mesh.shares().values()) > 0.3


@pytest.mark.slow
def test_a_slow_host_is_better_than_a_mute_one(mesh):
    declare(mesh)
    mesh.hang("main", "dot", keeps=False, since=BEGINS)
    mesh.delay_replies("backup", 8, at=BEGINS)
    mesh.run(46)
    assert mesh.ledger.count_of("backup", since=35) >= 4


def play_own_burst(mesh):
    mesh.degrade("main", speed=0.025, error_rate=0, at=BEGINS)
    mesh.load("a", 150, since=BEGINS, until=BEGINS + 0.1, even=True)


def play_large_messages(mesh):
    mesh.hang("main", "dot", delay_s=15, sender="large@*")
    mesh.load("a", 2, since=BEGINS, until=BEGINS + 1.2, even=True, sender="large@example.net", size_bytes=5_000_000)


def play_unknown_recipients(mesh):
    mesh.hang("main", "rcpt", delay_s=5, recipient="nobody@*")
    mesh.load("a", 0.5, since=BEGINS, recipient="nobody@example.org")


def play_one_bad_message(mesh):
    mesh.hang("main", "dot", recipient="bad@*")
    mesh.send("a", "bad@example.org", at=BEGINS)


def play_stranger(mesh):
    mesh.hang("main", "dot", sender="eve@*")
    mesh.load("a", 0.5, since=BEGINS, even=True, sender="eve@example.net", stranger=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    "play", [play_own_burst, play_large_messages, play_unknown_recipients, play_one_bad_message, play_stranger]
)
def test_the_backup_gets_nothing_without_an_outage(mesh, play):
    declare(mesh, capacity_mps=20, rate_mps=0.1)
    play(mesh)
    mesh.run(50)
    assert mesh.taken("a", "backup") == 0
    assert mesh.ledger.count_of("main", since=40) > 0


@pytest.mark.slow
def test_a_host_that_is_always_slow_keeps_its_mail(mesh):
    declare(mesh, reply_delay_s=12)
    assert (mesh.run(50).taken("a", "backup"), list_findings(mesh)) == (0, [])


def declare_cold(mesh, relays):
    mesh.host("main")
    mesh.host("backup", cost=100)
    for name in relays:
        mesh.relay(name, exits=["main", "backup"])
        mesh.load(name, 0.15, even=True)


@pytest.mark.slow
def test_mail_leaves_a_host_that_has_hung_since_before_the_start(mesh):
    declare_cold(mesh, "a")
    mesh.hang("main", "rcpt")
    assert count_late(mesh.run(70)) == 0


@pytest.mark.slow
def test_a_host_that_is_always_slow_at_rcpt_loses_only_the_first_message_of_each_node(mesh):
    declare_cold(mesh, "ab")
    mesh.hang("main", "rcpt", delay_s=6.5)
    assert mesh.run(35).ledger.count_of("backup", since=0) == 2


@pytest.mark.slow
def test_mail_that_waits_behind_the_large_message_of_another_node_ejects_no_host(mesh):
    declare(mesh, "ab")
    mesh.send("b", "ann@example.org", size_bytes=5_000_000, at=BEGINS + 0.1)
    mesh.hang("main", "dot", since=BEGINS, until=BEGINS + 14)
    assert mesh.run(26).shares()["backup"] == 0


@pytest.mark.slow
def test_the_last_working_host_gets_its_full_window(mesh):
    declare(mesh, relays="ab")
    mesh.load("b", 0.5, since=BEGINS, even=True)
    for host in ("main", "backup"):
        mesh.hang(host, "rcpt", delay_s=8, since=BEGINS)
    mesh.run(40)
    assert count_late(mesh, 25) == 0


@pytest.mark.slow
def test_a_probe_with_a_slow_ehlo_does_not_prolong_the_pause_after_a_hang(mesh):
    declare(mesh, rate_mps=1, slow_steps={"ehlo": 5})
    mesh.hang("main", "mail", since=15, until=35, delay_s=1e6)
    mesh.run(75)
    assert mesh.shares(since=68) == {"main": 1, "backup": 0}
