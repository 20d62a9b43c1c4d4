"""What the commands and the console say about drains and outages is true of a simulated cluster."""

import random
from functools import partial
from types import SimpleNamespace

import pytest

from smtp_edge.admin import outage_words
from smtp_edge.admin.client.answers import NodeAnswer
from smtp_edge.admin.client.detours import describe_detour
from smtp_edge.admin.client.forecast import DIRECT_LACKS, ask_forecast, plan_forecast
from smtp_edge.admin.client.outages import add_counts, merge_sightings, plan_counts
from smtp_edge.cli.watch.what_if import show_what_if
from smtp_edge.simulation import HostReply
from smtp_edge.sinks.api import NextHop, Route, Sink
from tests.unit.smtp_edge.features.notify.notified import Receiver
from tests.unit.smtp_edge.simulation.admin_calls import ask_for, call

pytestmark = pytest.mark.slow


def forecast(mesh, node, down):
    client = SimpleNamespace(**{name: partial(call, mesh, node, name) for name in ("WhatIf", "ListNodes")})
    return [item.text for item in ask_forecast(client, plan_forecast(down)).list_statements()]


def list_outages(mesh, node):
    until_s = mesh._runner.run(mesh.relays[node].call(read_clock))
    log = ask_for(mesh, "ListSightings", node, until_unix_s=until_s)
    merged = merge_sightings([NodeAnswer(node, log)], 0, until_s)
    add_counts(merged, [NodeAnswer(node, call(mesh, node, "GetDelivered", plan_counts(merged)))])
    return merged.outages


async def read_clock(node):
    return node.context.clock().timestamp()


def declare_row(mesh):
    """Declare a branch that reaches the gateway only through the head office."""
    mesh.host("main")
    mesh.relay("b1")
    mesh.relay("hq")
    mesh.relay("gw", exits=["main"])
    mesh.separate("b1", "gw")


def test_a_cluster_is_critical_only_while_all_its_running_nodes_are_drained(mesh):
    mesh.host("main")
    for name in "ab":
        mesh.relay(name, exits=["main"])
    seen = []
    for change in (partial(mesh.drain, "a"), partial(mesh.drain, "b"), partial(mesh.undrain, "a")):
        change()
        mesh.run(10)
        seen.append([(item.text, item.critical) for item in mesh.health()])
    assert seen == [[], [("no node accepts mail: a and b are drained", True)], []]


def test_a_forecast_names_the_mail_that_loses_its_way_even_while_nobody_sends(mesh):
    declare_row(mesh)
    mesh.run(20)
    assert forecast(mesh, "b1", "hq") == ["mail of default would have no way out from b1"]
    assert forecast(mesh, "b1", "host:main") == ["mail of default would have no way out from b1, gw and hq"]
    assert forecast(mesh, "hq", "b1") == ["no route would lose its last way out"]
    (route,) = ask_for(mesh, "GetRoutes", "b1").routes
    assert describe_detour(route) == "this node sends mail through hq, because it has no link to main"


def test_a_host_without_quota_is_no_way_out(mesh):
    mesh.host("main", limits=["3/day"])
    mesh.host("spare", cost=10)
    mesh.relay("gw", exits=["main", "spare"])
    mesh.relay("b")
    mesh.load("b", 1, since=5, until=13, even=True)
    mesh.run(60)
    for node in ("gw", "b"):
        (route,) = ask_for(mesh, "WhatIf", node, load_mps=1).classes
        assert {item.hop: item.share for item in route.now.exits} == {"host:main": 0, "host:spare": 1}
        assert forecast(mesh, node, "host:spare") == ["mail of default would have no way out from b and gw"]


def test_a_forecast_says_that_the_last_node_turns_all_clients_away(mesh):
    mesh.host("main")
    mesh.relay("a", exits=["main"])
    mesh.run(5)
    assert forecast(mesh, "a", "a") == ["no node would accept mail"]


def test_a_forecast_takes_the_name_of_a_node_for_all_its_workers(mesh):
    mesh.host("main")
    mesh.relay("gw", exits=["main"], workers=2)
    mesh.relay("b")
    mesh.run(10)
    assert forecast(mesh, "b", "gw") == ["mail of default would have no way out from b"]


def test_direct_mail_is_forecast(mesh):
    mesh.mx("internet")
    mesh.relay("gw", [])
    mesh.relay("b1", [], reaches_mx=False)
    mesh.route("direct", via=["mx"])
    mesh.load("b1", 4, domain="shop.example", even=True)
    mesh.run(30)
    rate, *others = forecast(mesh, "b1", "gw")
    assert float(rate.split()[1]) == pytest.approx(4, abs=0.3)
    assert others == ["mail of direct delivery would have no way out from b1", DIRECT_LACKS]


def test_a_branch_shows_the_used_up_quota_of_its_gateway_which_is_told_once(mesh, monkeypatch, tmp_path):
    receiver = Receiver(mesh, monkeypatch, tmp_path)
    mesh.host("main", limits=["3/day"])
    mesh.relay("gw", exits=["main"])
    mesh.relay("b")
    receiver.connect()
    mesh.load("b", 1, since=5, until=13, even=True)
    mesh.run(240)
    for node in ("gw", "b"):
        assert [(item.key, item.critical) for item in mesh.health(node)] == [("quota:main", False)]
    assert receiver.titles == ["WARNING: the quota of main is used up, and mail waits"]


@pytest.mark.parametrize("has_notices", [False, True])
def test_direct_delivery_that_fails_at_the_gateway_shows_at_a_branch_and_in_forecasts(
    mesh, monkeypatch, tmp_path, has_notices
):
    def is_stuck(node):
        return "all its mail waits" in show_what_if(ask_for(mesh, "WhatIf", node), is_load_given=False)

    receiver = Receiver(mesh, monkeypatch, tmp_path)
    mesh.mx("internet")
    mesh.relay("gw", [])
    mesh.relay("b", [], reaches_mx=False)
    mesh.route("direct", via=["mx"])
    if has_notices:
        receiver.connect()
    mesh.run(5)
    assert not is_stuck("b")
    mesh.kill("internet")
    for number in range(10):
        mesh.send("b", [f"ann@d{number % 5}.example"], at=10 + number)
    mesh.run(200)
    for node in ("gw", "b"):
        assert [(item.key, item.critical) for item in mesh.health(node)] == [("direct-delivery-fails:mx", True)]
        assert is_stuck(node)
    assert receiver.titles == ["CRITICAL: direct delivery fails"] * has_notices
    mesh.restart("internet")
    mesh.run(600)
    assert not mesh.health("b")
    assert not is_stuck("b")
    mesh.kill("gw")
    mesh.run(30)
    assert is_stuck("b")


@pytest.mark.parametrize(("mps", "is_bound"), [(0, True), (2, False)])
def test_the_start_of_an_outage_is_known_only_if_mail_has_met_it(mesh, mps, is_bound):
    mesh.host("main")
    mesh.relay("a", exits=["main"])
    if mps:
        mesh.load("a", mps, until=100, even=True)
    mesh.kill("main", at=50)
    mesh.restart("main", at=122)
    mesh.run(200)
    (outage,) = list_outages(mesh, "a")
    assert outage_words.describe_length(outage).startswith("at least") is is_bound


def test_a_drained_provider_takes_nothing(mesh):
    mesh.host("main", reply_delay_s=0.5)
    mesh.relay("a", exits=["main"])
    mesh.load("a", 6, until=60)
    mesh.drain("main", at=20)
    mesh.undrain("main", at=40)
    mesh.run(70)
    (outage,) = list_outages(mesh, "a")
    assert (list(outage.meanwhile), [item.provider for item in outage.afterwards]) == ([], ["main"])


def test_the_nodes_behind_a_dead_one_have_no_outage(mesh):
    declare_row(mesh)
    mesh.kill("hq", at=40)
    mesh.restart("hq", at=100)
    mesh.run(160)
    assert [outage.subject for outage in list_outages(mesh, "b1")] == ["node:hq"]


def test_a_drain_names_no_peer_for_mail_that_is_bound_to_a_host_of_the_node(mesh):
    class ToOwn(Sink):
        async def route(self, delivery):
            return Route([NextHop("host:own")])

    mesh.host("own", replies=[HostReply("450 4.2.0 Mailbox busy", "rcpt")])
    mesh.host("main")
    mesh.relay("a", exits=["own", "main"])
    mesh.relay("b", exits=["main"])
    mesh.sink(ToOwn)
    mesh.send("a", ["ann@example.net"], at=5)
    mesh.drain("a", at=6)
    mesh.run(6.5)
    progress = ask_for(mesh, "GetDrain", "a")
    assert ["own" in item.reason for item in (*progress.classes, *progress.deliveries)] == [True, True]


@pytest.mark.parametrize("seed", range(20))
def test_the_mail_of_an_outage_is_what_the_spare_has_received_in_its_period(mesh, seed):
    draw = random.Random(seed)
    mesh.host("main")
    mesh.host("spare", cost=100)
    mesh.relay("a", exits=["main", "spare"])
    mesh.load("a", draw.choice([1, 3]), even=True)
    since = draw.uniform(20, 35)
    until = since + draw.uniform(10, 90)
    mesh.kill("main", at=since)
    mesh.restart("main", at=until)
    mesh.run(until + 40)
    start_s = mesh._runner.run(mesh.relays["a"].call(read_clock)) - mesh.now
    (outage,) = list_outages(mesh, "a")
    received = sum(outage.since_unix_s <= start_s + at < outage.until_unix_s for at in mesh.ledger.by_host["spare"])
    assert f"spare took {received} recipients" in " ".join(outage_words.describe_mail(outage))
