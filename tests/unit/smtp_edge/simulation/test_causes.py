"""The cause of a wait is stored once, stays true, and is the same in all places."""

import pytest

from router.explain.causes import Elsewhere
from smtp_edge.admin import outage_words
from smtp_edge.admin.client.answers import NodeAnswer
from smtp_edge.admin.client.outages import merge_sightings
from smtp_edge.cli.watch.what_if import show_what_if
from smtp_edge.testing.faults import HostReply
from tests.unit.smtp_edge.simulation.admin_calls import ask_for, explain_last


@pytest.mark.slow
def test_the_history_has_one_line_for_a_host_that_stays_dead(mesh):
    mesh.host("main")
    mesh.relay("a", exits=["main"])
    mesh.kill("main", at=1)
    mesh.load("a", 1, since=2, until=6, even=True)
    mesh.run(100)
    last = ask_for(mesh, "GetQueue").deliveries[-1]
    assert last.cause.startswith("main is down: ")
    assert last.last_reply == "hold: no path"
    history = ask_for(mesh, "GetMessage", queue_id=last.queue_id).history[1:]
    assert [(note.event, note.reply, note.detail) for note in history] == [("held", "hold: no path", last.cause)]
    mesh.restart("main")
    mesh.run(15)
    assert ask_for(mesh, "Why", queue_id=last.queue_id).deliveries[0].late == last.cause


def read_outage(mesh, host="main"):
    until_s = mesh.relays["a"].node.context.clock().timestamp()
    outage_logs = [NodeAnswer(name, ask_for(mesh, "ListSightings", name, until_unix_s=until_s)) for name in mesh.relays]
    outages = merge_sightings(outage_logs, 0, until_s).outages
    (outage,) = (item for item in outages if item.subject == f"host:{host}")
    return outage


def declare(mesh, users, **keys):
    """Declare the node a and the `users` of the host main. Another route has a host of its own."""
    mesh.host("main", **keys)
    mesh.host("other")
    for name in sorted({"a", *users}):
        mesh.relay(name, exits=["main", "other"] if name in users else ["other"])
    mesh.route("shop", ["shop.example"], ["main"])
    mesh.route("news", ["news.example"], ["other"])


@pytest.mark.slow
def test_deferred_mail_names_the_later_fault_of_its_host(mesh):
    declare(mesh, "a", greylist_s=900)
    mesh.send("a", ["ann@shop.example"], at=1)
    mesh.kill("main", at=100)
    mesh.send("a", ["bob@shop.example"], at=101)
    mesh.run(106)
    first = ask_for(mesh, "GetQueue").deliveries[0]
    for text in (first.cause, ask_for(mesh, "Why", queue_id=first.queue_id).deliveries[0].answer):
        assert text.startswith("main is down: ")
        assert ": 45" in text.partition("; earlier, ")[2]


@pytest.mark.slow
def test_a_host_that_refuses_the_sessions_of_another_node_is_not_called_down(mesh):
    declare(mesh, "b", replies=[HostReply("554 5.7.1 Access denied", "greeting")])
    mesh.send("a", ["ann@shop.example"], at=3)
    mesh.run(20)
    assert [item.cause for item in mesh.health() if item.subject == "main"] == ["exit-refusing"]


@pytest.mark.slow
@pytest.mark.parametrize("users", ["b", "bc"])
def test_mail_that_waits_for_a_dead_host_of_other_nodes(mesh, users):
    declare(mesh, users)
    mesh.kill("main", at=0)
    for name in users:
        mesh.send(name, ["bob@shop.example"], at=1)
    mesh.send("a", ["ann@shop.example"], at=20)
    mesh.run(45)
    assert read_outage(mesh).waiting_max == len(users) + 1
    (need,) = (need for need in explain_last(mesh).needs if need.hop.startswith("host:"))
    assert need.label == "main"
    assert ") is down: " in need.need


@pytest.mark.slow
def test_a_dead_host_of_a_table_stops_mail_whatever_fails_later(mesh):
    declare(mesh, "a")
    mesh.sink("transport", tables="inline:{table.example=one:}", hosts={"one:": "main"})
    mesh.host("usual")
    mesh.relay("b", exits=["usual"])
    mesh.route("rest", ["table.example"], ["usual"])
    mesh.kill("main", at=0)
    mesh.kill("other", at=4)
    mesh.send("a", ["bob@news.example"], at=5)
    mesh.send("a", ["ann@table.example"], at=6)
    mesh.run(40)
    assert read_outage(mesh).waiting_max == 1
    assert [need.hop for need in explain_last(mesh).needs] == ["host:main"]


@pytest.mark.slow
@pytest.mark.parametrize(("users", "count"), [("a", 2), ("a", 3), ("b", 3)])
def test_a_spent_quota_is_named_with_the_mail_that_it_stops(mesh, users, count):
    declare(mesh, users, limits=["2/day"])
    for number in range(count):
        mesh.send("a", ["ann@shop.example"], at=5 + 5 * number)
    mesh.run(45)
    assert read_outage(mesh).waiting_max == count - 2
    assert "its quota of 2/day is used up" in show_what_if(ask_for(mesh, "WhatIf", load_mps=5))


@pytest.mark.slow
@pytest.mark.parametrize("stage", ["rcpt", "dot"])
def test_a_hang_lasts_while_its_mail_hangs(mesh, stage):
    declare(mesh, "ab")
    mesh.hang("main", stage)
    mesh.send("a", ["ann@shop.example"], at=3)
    mesh.run(100)
    outage = read_outage(mesh)
    assert "recovered" not in outage_words.describe_reason(outage)
    assert outage_words.describe_length(outage).startswith("at least 1 min")
    assert outage.waiting_max == 1
    assert {need.hop: need.need for need in explain_last(mesh).needs}["host:main"].startswith("to answer: ")


def test_a_bounce_to_a_domain_without_a_route_says_so(mesh):
    declare(mesh, "a", replies=[HostReply("550 5.1.1 No such user", "rcpt")])
    mesh.send("a", ["ann@shop.example"], sender="bob@lost.example", at=1)
    mesh.run(10)
    assert explain_last(mesh).answer == "no route matches this mail to lost.example"


@pytest.mark.slow
def test_mail_that_waits_behind_a_silent_domain_names_the_hang(mesh):
    declare(mesh, "a")
    mesh.route("rest", ["dead.test"], ["main"])
    mesh.hang("main", "rcpt", recipient="*@dead.test")
    mesh.load("a", 1, until=30, domain="shop.example", even=True)
    for at in (8, 10, 25, 26, 27):
        mesh.send("a", ["ann@dead.test"], at=at)
    mesh.run(32)
    assert explain_last(mesh).answer.startswith("main does not answer in time for the recipient's domain")


@pytest.mark.slow
def test_the_last_report_of_a_dead_node_is_no_cause(mesh):
    declare(mesh, "b", replies=[HostReply("554 5.7.1 Access denied", "greeting")])
    mesh.send("a", ["ann@shop.example"], at=3)
    mesh.kill("b", at=20)
    mesh.send("a", ["bob@shop.example"], at=60)
    mesh.run(70)
    assert ask_for(mesh, "GetQueue").deliveries[-1].cause == "main is at node b, which cannot be reached"


@pytest.mark.slow
def test_a_hang_beside_a_dead_host_stops_mail_at_the_same_time(mesh):
    mesh.host("main")
    mesh.host("spare")
    mesh.relay("a", exits=["main", "spare"])
    mesh.hang("main", "rcpt")
    mesh.kill("spare", at=0)
    mesh.load("a", 2, since=3, until=7, even=True)
    mesh.run(60)
    assert read_outage(mesh).stopped_unix_s == read_outage(mesh, "spare").stopped_unix_s != []


@pytest.mark.slow
def test_mail_whose_replies_are_lost_is_sent_three_times_and_may_have_arrived(mesh):
    mesh.host("main")
    mesh.relay("a", exits=["main"])
    mesh.way("a", "main", lost_replies=1)
    mesh.send("a", ["ann@shop.example"], at=1)
    mesh.run(50)
    (waiting,) = ask_for(mesh, "GetQueue").deliveries
    assert waiting.cause.count("main has not confirmed the message, which may have arrived") == 1
    assert waiting.attempts == 2
    mesh.way("a", "main")
    mesh.run(20)
    assert not ask_for(mesh, "GetQueue").deliveries


@pytest.mark.slow
def test_a_host_that_refuses_a_routes_mail_at_another_node_stays_a_host_of_that_route(mesh):
    """A node whose own route lacks the host knows of it only from the other node's advertisement."""
    mesh.host("main", replies=[HostReply("554 Message rejected: Sending paused for this account.", "dot")])
    mesh.host("dead")
    mesh.relay("a", exits=["dead"])
    mesh.relay("b", exits=["main"])
    mesh.kill("dead", at=0)
    mesh.load("b", 1, since=1, until=8, even=True)
    mesh.run(21)
    causes = mesh.relays["a"].node.engine.causes
    assert Elsewhere(causes.views.snapshot, causes.node_id).hosts == {"default": {"host:main"}}
