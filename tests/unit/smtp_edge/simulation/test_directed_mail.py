"""Mail fails over whoever has chosen its hosts. `test_gate.py` has all reasons; here whole nodes meet real faults."""

import pytest

from smtp_edge.base.monitoring.causes import CRITICAL
from smtp_edge.simulation import HostReply
from smtp_edge.sinks.api import NextHop, Route, Sink
from smtpmesh.admin.v1 import admin_pb2 as pb
from tests.unit.smtp_edge.simulation.admin_calls import ask


def refusing(reply, at="mail"):
    return lambda mesh: mesh.answer("first", HostReply(reply, at)), lambda mesh: mesh.answer("first")


FAULTS = {
    "dead": (lambda mesh: mesh.kill("first"), lambda mesh: mesh.restart("first")),
    "drained": (lambda mesh: mesh.drain("first"), lambda mesh: mesh.undrain("first")),
    "paused": refusing("554 5.7.1 this account is paused"),
    "deferring": refusing("451 4.3.0 internal server error"),
    "blocklisted": refusing("554 5.7.1 client host blocked using zen.spamhaus.org"),
    "sender": refusing("550 5.7.1 sender address rejected"),
}


class Both(Sink):
    async def route(self, delivery):
        return Route((NextHop("host:first"), NextHop("host:second")))


class OneAtATime(Sink):
    async def route(self, delivery):
        return Route((NextHop("host:second" if "host:first" in delivery.avoid else "host:first"),))


def add_table(mesh, value="smtp:[first] [second]"):
    mesh.sink("transport", tables=f"static:{{{value}}}", hosts={"[first]": "first", "[second]": "second"})


CHOOSERS = {
    "route": (["first", "second"], lambda mesh: None),
    "sink": (["usual"], lambda mesh: mesh.sink(Both)),
    "sink that names one": (["usual"], lambda mesh: mesh.sink(OneAtATime)),
    "table beside direct delivery": (["mx"], add_table),
    "fallback": (["mx", "first", "second"], lambda mesh: mesh.mx("site", blocks=["a"])),
}


def declare(mesh, via=("usual",), **first):
    mesh.host("usual")
    mesh.host("first", **first)
    mesh.host("second", cost=10)
    mesh.relay("a", exits=["usual", "first", "second"])
    mesh.route("default", via=via)


def count_attempts(mesh, name):
    """Return a list that grows by one for each attempt at a host."""
    attempts = []
    mesh.relays["a"].node.context.hooks.attempted.append(lambda hop, *_: hop.name == name and attempts.append(hop))
    return attempts


@pytest.mark.slow
@pytest.mark.parametrize("chooser", CHOOSERS)
@pytest.mark.parametrize("fault", FAULTS)
def test_mail_takes_the_second_host_and_returns_to_the_first(mesh, fault, chooser):
    via, add_chooser = CHOOSERS[chooser]
    begin, end = FAULTS[fault]
    declare(mesh, via)
    add_chooser(mesh)
    mesh.load("a", 5, since=2, until=6.1, even=True, domains=20, sender="ann@example.net")
    mesh.load("a", 1, since=18, until=20.1, even=True, sender="ann@example.net")
    attempts = count_attempts(mesh.run(1), "first")
    begin(mesh)
    mesh.run(6)
    assert (mesh.taken("a", "second"), mesh.queued) == (20, 0)
    is_last_exit = (fault, chooser) == ("deferring", "sink that names one")  # it may be greylisting
    assert len(attempts) <= {"drained": 0, "dead": 1}.get(fault, 20 if is_last_exit else 4)
    assert "first" in [finding.subject for finding in mesh.health(notes=True)]
    end(mesh)
    mesh.run(14)
    assert (mesh.taken("a", "first"), mesh.taken("a", "usual")) == (2, 0)


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_mail_waits_for_its_only_host_which_health_and_why_name(mesh, fault):
    begin, end = FAULTS[fault]
    declare(mesh)
    add_table(mesh, "smtp:[first]")
    mesh.load("a", 5, since=2, until=4.1, even=True, sender="ann@example.net")
    begin(mesh.run(1))
    mesh.run(15)
    assert (mesh.delivered, mesh.queued) == (0, 10)
    (finding,) = mesh.health()
    assert finding.subject == "first"
    assert finding.level is CRITICAL
    queue_id = ask(mesh, "GetQueue", pb.GetQueueRequest()).deliveries[0].queue_id
    (why,) = ask(mesh, "Why", pb.WhyRequest(queue_id=queue_id)).deliveries
    assert "first" in why.answer
    assert [hop.label for hop in why.route.next_hops] == ["first"]
    end(mesh)
    assert mesh.run_until(lambda: mesh.taken("a", "first") == 10, 2 if fault in ("dead", "drained") else 60)
    assert not mesh.run(5).health()


@pytest.mark.slow
def test_old_mail_leaves_at_once_when_its_host_is_back_although_the_node_has_restarted(mesh):
    declare(mesh)
    add_table(mesh, "smtp:[first]")
    mesh.kill("first", at=1)
    mesh.send("a", "ann@example.org", at=2)
    mesh.kill("a", at=90)
    mesh.restart("a", at=91)
    mesh.restart("first", at=95)
    assert mesh.run(97).delivered == 1


@pytest.mark.slow
def test_a_burst_stays_with_the_first_host_while_its_window_grows(mesh):
    declare(mesh, reply_delay_s=0.2)
    mesh.sink(Both)
    mesh.load("a", 300, since=1, until=1.1, even=True)
    assert mesh.run(5).shares()["first"] == 1


@pytest.mark.slow
@pytest.mark.parametrize("sink", [Both, OneAtATime])
def test_a_verdict_on_the_content_keeps_a_message_from_the_second_account(mesh, sink):
    declare(mesh, replies=[HostReply("451 4.7.1 message content rejected as spam", "dot")])
    mesh.sink(sink)
    mesh.send("a", "ann@example.org", at=1)
    mesh.kill("first", at=2)
    assert (mesh.run(40).delivered, mesh.queued) == (0, 1)


@pytest.mark.slow
def test_the_refusals_of_a_stranger_do_not_suspend_a_named_host(mesh):
    declare(mesh, replies=[HostReply("554 5.7.1 this account is paused", "dot", sender="eve@*")])
    mesh.sink(Both)
    mesh.load("a", 5, since=1, until=3, even=True, sender="eve@example.net", stranger=True)
    mesh.send("a", "ann@example.org", at=3)
    assert mesh.run(4).taken("a", "first") == 1


def add_table_by_domain(mesh):
    hosts = {"one:": "first", "two:": "second", "smtp:[a],[b]": ["first", "second"]}
    mesh.sink(
        "transport", tables="inline:{one.example=one:, two.example=two:, {both.example=smtp:[a],[b]}}", hosts=hosts
    )


@pytest.mark.slow
def test_a_whole_value_of_a_table_may_stand_for_a_list_of_hosts(mesh):
    declare(mesh)
    add_table_by_domain(mesh)
    mesh.send("a", "ann@both.example", at=1)
    mesh.kill("first", at=2)
    mesh.send("a", "ann@both.example", at=3)
    assert mesh.run(4).shares() == {"usual": 0, "first": 0.5, "second": 0.5}


@pytest.mark.slow
def test_health_is_critical_for_each_host_that_mail_waits_for(mesh):
    declare(mesh)
    add_table_by_domain(mesh)
    mesh.drain("first", at=1)
    mesh.drain("second", at=1)
    mesh.send("a", ["ann@one.example", "ann@two.example"], at=2)
    assert [(it.subject, it.level) for it in mesh.run(8).health()] == [("first", CRITICAL), ("second", CRITICAL)]


@pytest.mark.slow
def test_the_return_of_a_named_host_does_not_wake_the_mail_of_other_hosts(mesh):
    declare(mesh)
    add_table_by_domain(mesh)
    for name in ("usual", "second"):
        mesh.answer(name, HostReply("451 4.3.0 internal server error", "mail"), at=0.5)
    mesh.send("a", ["ann@example.org", "ann@two.example"], at=1)
    mesh.drain("first", at=2)
    mesh.undrain("first", at=3)
    mesh.run(2)
    attempts = [count_attempts(mesh, name) for name in ("usual", "second")]
    mesh.run(4)
    assert attempts == [[], []]


@pytest.mark.slow
def test_the_mail_of_all_domains_leaves_together_when_a_paused_host_accepts_again(mesh):
    begin, end = FAULTS["paused"]
    declare(mesh, ["mx"])
    add_table(mesh, "smtp:[first]")
    mesh.load("a", 10, since=2, until=3.05, even=True, domains=10)
    begin(mesh.run(1))
    end(mesh.run(40))
    assert mesh.run_until(lambda: mesh.delivered > 0, 90)
    assert mesh.run(1).delivered == 10


@pytest.mark.parametrize(
    ("settings", "by_recipient"),
    [
        ({"tables": "static:one:"}, True),
        ({"sender_tables": "static:one:"}, False),
    ],
)
def test_only_a_table_of_recipients_lets_a_bounce_quote_the_message(mesh, settings, by_recipient):
    declare(mesh)
    mesh.sink("transport", hosts={"one:": "first"}, **settings)
    mesh.kill("first")
    mesh.send("a", "ann@example.org", at=1)
    mesh.run(3)
    [claim] = mesh.relays["a"].unfinished()
    assert claim.delivery.wait.binding.by_recipient is by_recipient
