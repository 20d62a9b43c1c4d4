"""An unanswered attempt holds nothing that other mail needs, and a late reply is no outage."""

import pytest

from smtp_edge.simulation import HostReply
from smtpmesh.admin.v1 import admin_pb2 as pb
from tests.unit.smtp_edge.simulation.admin_calls import ask

pytestmark = pytest.mark.slow

BEGINS = 4
NEVER_S = 10**6


def declare(mesh, relays="a", *, has_backup=False, resend_after_s=None, **main):
    """Declare relays that have learned the usual times when the faults begin."""
    mesh.host("main", **{"reply_delay_s": 0.05} | main)
    exits = ["main"]
    if has_backup:
        mesh.host("backup", backup=True)
        exits.append("backup")
    mesh.route("codes", ["codes.example"], priority="high", resend_after_s=resend_after_s)
    mesh.route("default")
    for name in relays:
        mesh.relay(name, exits)
        mesh.send(name, "first@example.org", at=1)


def hang_for_good(mesh, stage, for_s, **more):
    """Let the main host hang for a while, and never answer those sessions."""
    mesh.hang("main", stage, delay_s=NEVER_S, since=BEGINS, until=BEGINS + for_s, **{"keeps": stage != "dot"} | more)


def list_causes(mesh):
    return [finding.cause for finding in mesh.health()]


def test_the_only_host_is_tested_with_single_messages_and_gets_all_mail_when_it_is_back(mesh):
    declare(mesh)
    hang_for_good(mesh, "dot", 30)
    mesh.load("a", 1, since=BEGINS, until=34, even=True)
    mesh.run(41)
    assert len(mesh.ledger.caught) == 6
    assert (mesh.queued, mesh.doubled) == (6, 0)


def test_urgent_mail_is_no_test_of_the_only_host_while_other_mail_waits(mesh):
    declare(mesh)
    hang_for_good(mesh, "dot", 30)
    mesh.load("a", 0.5, since=BEGINS, until=34, even=True)
    mesh.load("a", 0.5, since=15, until=34, even=True, domain="codes.example")
    mesh.run(45)
    waiting = [item.parcel for item in mesh.relays["a"].read_queue()]
    assert {parcel.name for parcel in waiting} == mesh.ledger.caught.keys()
    assert {parcel.recipient.partition("@")[2] for parcel in waiting} == {"example.org"}


def test_a_session_before_its_dot_gives_way_and_all_mail_arrives_once(mesh):
    declare(mesh, connections_max=2, hidden_connections_max=2)
    hang_for_good(mesh, "rcpt", 20)
    mesh.load("a", 0.5, since=BEGINS, until=20, even=True)
    mesh.run(40)
    assert (mesh.delivered, mesh.doubled, mesh.throttled("main")) == (mesh.accepted, 0, 0)


def test_a_host_that_has_become_slow_at_rcpt_finishes_mail_although_sessions_give_way(mesh):
    declare(mesh, connections_max=1)
    mesh.hang("main", "rcpt", delay_s=8, since=BEGINS)
    mesh.load("a", 4, since=BEGINS, until=BEGINS + 1.1, even=True)
    assert mesh.run(70).delivered == 5


@pytest.mark.parametrize("is_wanted", [False, True])
def test_a_session_after_its_dot_gives_way_only_to_other_mail_and_only_after_two_minutes(mesh, is_wanted):
    declare(mesh, connections_max=1)
    hang_for_good(mesh, "dot", 5)
    mesh.send("a", "caught@example.org", at=5)
    if is_wanted:
        mesh.send("a", "later@example.org", at=20)
    assert mesh.run(124).delivered == 1
    assert mesh.run(6).delivered == (3 if is_wanted else 1)


def test_a_message_that_gives_way_after_its_dot_takes_the_backup_and_is_not_the_test(mesh):
    declare(mesh, has_backup=True, connections_max=1)
    hang_for_good(mesh, "dot", 200, recipient="caught*")
    mesh.send("a", "caught@example.org", at=5)
    mesh.load("a", 0.2, since=118, until=130, even=True)
    assert mesh.run(135).queued == 0


@pytest.mark.parametrize(("stage", "domain"), [("rcpt", "example.org"), ("dot", "codes.example")])
def test_the_only_message_of_a_quiet_node_tries_a_new_session_after_a_minute(mesh, stage, domain):
    declare(mesh, resend_after_s=10)
    hang_for_good(mesh, stage, 2)
    mesh.send("a", f"ann@{domain}", at=5)
    assert mesh.run(64).queued == 1
    assert mesh.run(12).queued == 0


def test_a_session_with_a_code_that_may_come_twice_gives_way_early(mesh):
    declare(mesh, resend_after_s=10, connections_max=2)
    hang_for_good(mesh, "dot", 8)
    mesh.load("a", 0.5, since=BEGINS, until=20, even=True, domain="codes.example")
    assert mesh.run(30).queued == 0


@pytest.mark.parametrize("stage", ["ehlo", "rcpt", "dot"])
def test_late_replies_between_timely_ones_eject_nobody(mesh, stage):
    declare(mesh, has_backup=True)
    for since in (BEGINS, 20, 36):
        mesh.hang("main", stage, delay_s=8, since=since, until=since + 1)
        mesh.send("a", "slow@example.org", at=since + 0.5)
        mesh.send("a", "quick@example.org", at=since + 12)
    mesh.run(50)
    assert mesh.taken("a", "backup") == (0 if stage == "dot" else 3)
    assert list_causes(mesh) == []


def test_two_late_replies_leave_no_finding_and_the_next_message_tests_the_host(mesh):
    declare(mesh, "abc", has_backup=True)
    mesh.hang("main", "dot", delay_s=8, since=BEGINS, until=10)
    for name in "ab":
        mesh.send(name, "slow@example.org", at=5)
    assert list_causes(mesh.run(12)) == ["exit-hangs"]
    assert list_causes(mesh.run(5)) == []
    mesh.send("c", "next@example.org")
    assert mesh.run(1).shares()["backup"] == 0


def test_a_late_refusal_of_the_login_pauses_further_logins(mesh):
    declare(mesh, has_backup=True)
    mesh.hang("main", "auth", delay_s=5, since=BEGINS)
    mesh.answer("main", HostReply("535 5.7.3 Authentication unsuccessful", "auth"), at=BEGINS)
    mesh.send("a", "ann@example.org", at=5)
    assert list_causes(mesh.run(11)) == ["exit-refusing"]


def test_a_step_that_is_always_slow_costs_the_host_no_mail(mesh):
    declare(mesh, has_backup=True, slow_steps={"ehlo": 8})
    mesh.load("a", 0.025, since=10, until=100, even=True)
    assert mesh.run(110).ledger.count_of("backup", since=10) == 0


def test_a_used_up_session_is_replaced_and_teaches_no_rate(mesh):
    declare(mesh, hidden_session_messages_max=10)
    mesh.load("a", 5, until=7, even=True)
    mesh.run(8)
    assert (mesh.throttled("main"), mesh.queued) == (2, 0)
    assert mesh.delay_s(100) < 0.1


@pytest.mark.parametrize(("size_bytes", "doubled"), [(400_000, 0), (2000, 2)])
def test_large_mail_may_be_on_its_way_behind_a_near_host(mesh, size_bytes, doubled):
    declare(mesh, has_backup=True, resend_after_s=10)
    mesh.way("a", "main", latency_s=0.0001)
    mesh.hang("main", "dot", delay_s=20, since=BEGINS, until=8, keeps=True)
    for _ in range(2):
        mesh.send("a", "ann@codes.example", size_bytes=size_bytes, at=5)
    assert (mesh.run(30).doubled, mesh.queued) == (doubled, 0)


def test_a_code_that_is_caught_after_its_dot_is_sent_again_and_other_mail_is_not(mesh):
    declare(mesh, has_backup=True, resend_after_s=10)
    hang_for_good(mesh, "dot", 100, keeps=True)
    for domain in ("codes.example", "example.org"):
        mesh.send("a", f"ann@{domain}", at=5)
    assert mesh.run(14.9).doubled == 0
    mesh.run(2.5)
    assert (mesh.taken("a", "backup"), mesh.queued) == (1, 1)


def test_the_history_has_a_resending_at_once_and_a_restart_allows_no_second_one(mesh):
    declare(mesh, has_backup=True, resend_after_s=5)
    for name in ("main", "backup"):
        mesh.hang(name, "dot", since=BEGINS)
    mesh.send("a", "ann@codes.example", at=5)
    mesh.run(14)
    queue_id = ask(mesh, "GetQueue", pb.GetQueueRequest()).deliveries[0].queue_id
    assert "may arrive twice" in str(ask(mesh, "GetMessage", pb.GetMessageRequest(queue_id=queue_id)))
    mesh.kill("a")
    mesh.restart("a")
    assert mesh.run(20).doubled == 2  # one copy for the route, and one for the crash


def test_a_code_is_sent_again_only_once_also_through_another_node(mesh):
    for name in ("main", "second", "third"):
        mesh.host(name, cost=0 if name == "main" else 10)
    mesh.route("codes", resend_after_s=5)
    mesh.relay("a", ["main"])
    mesh.relay("b", ["main", "second"])
    mesh.relay("c", ["third"])
    mesh.drain("third")
    mesh.undrain("third", at=9)
    for name in ("main", "second"):
        mesh.hang(name, "dot")
    mesh.send("a", "ann@example.org", at=1)
    assert {name: len(times) for name, times in mesh.run(30).ledger.by_host.items()} == {"main": 1, "second": 1}


@pytest.mark.parametrize("unanswered", [False, True])
def test_an_operator_frees_caught_mail_only_with_the_flag(mesh, unanswered):
    declare(mesh)
    hang_for_good(mesh, "dot", 5)
    mesh.send("a", "ann@example.org", at=5)
    mesh.run(15)
    done = ask(mesh, "ChangeQueue", pb.ChangeQueueRequest(action="retry", all=True, unanswered=unanswered))
    assert (done.changed, done.under_way) == (unanswered, not unanswered)
    assert mesh.run(4).delivered == 1 + unanswered
