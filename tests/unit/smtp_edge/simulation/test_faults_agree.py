"""Every command shows the same fault of a host, in the route that has met it and in one that has not."""

import pytest

from smtp_edge.testing.faults import HostReply
from tests.unit.smtp_edge.simulation.admin_calls import ask_for, explain_last

pytestmark = pytest.mark.slow
SUSPENDED = HostReply("554 5.7.1 Account suspended", "mail")
FAULTS = {
    "down": (lambda mesh: mesh.kill("main"), "down", "is down"),
    "drained": (lambda mesh: mesh.drain("main"), "draining", "is drained"),
    "greeting": (lambda mesh: mesh.answer("main", HostReply("554 No", "greeting")), "refusing", "refuses sessions"),
    "account": (lambda mesh: mesh.answer("main", SUSPENDED), "refusing", "refuses mail"),
    "deferrals": (lambda mesh: mesh.answer("main", HostReply("451 4.3.0 Error", "dot")), "refusing", "refuses mail"),
    "errors": (lambda mesh: mesh.answer("main", HostReply("451 Not now", "dot")), "refusing", "451 Not now"),
    "hang": (lambda mesh: mesh.hang("main", "dot"), "hanging", "does not answer in time"),
    "quota": (lambda mesh: None, "out-of-quota", "is at its limit"),
}


def declare(mesh, **keys):
    """Declare two routes that use the host main, and a costlier host that is dead."""
    mesh.host("main", **keys)
    mesh.host("spare", cost=5)
    mesh.relay("a", exits=["main", "spare"])
    for name in ("shop", "news"):
        mesh.route(name, [f"{name}.example"], ["main", "spare"])
    mesh.kill("spare")
    mesh.load("a", 0.5, since=1, until=60, even=True, domain="shop.example")


def find_main(route):
    return next(hop for hop in route.next_hops if hop.hop == "host:main")


@pytest.mark.parametrize("name", FAULTS)
def test_all_readers_agree_in_both_routes(mesh, name):
    begin, state, words = FAULTS[name]
    declare(mesh, limits=["5/day"] if name == "quota" else [])
    begin(mesh)
    mesh.run(62)
    table = ask_for(mesh, "GetRoutes")
    assert table.hosts[0].state == state
    for route in table.routes:
        explained = ask_for(mesh, "Explain", address=f"ann@{route.class_id}.example")
        for shown in (route, explained.route):
            assert (find_main(shown).state, find_main(shown).share) == (state, 0)
            assert [tier.state for tier in shown.tiers] == ["out", "out"]
        assert not explained.chosen or explained.route.rule == "trial"
        assert explained.bound_mps == 0
        (forecast,) = ask_for(mesh, "WhatIf", class_id=route.class_id, load_mps=1).classes
        assert words in next(text for text in forecast.faults if text.startswith("main "))
        assert sum(item.delivered_mps for item in forecast.now.exits) == 0
        assert mesh.graph("a", route.class_id).nodes["main"]["state"] == state
    assert len(table.routes) == 2
    assert next(need.need for need in explain_last(mesh).needs if need.hop == "host:main")
    without_exit = {route for item in mesh.health() for route in item.routes}
    assert without_exit == {"shop", "news"}


def test_a_refusal_stays_with_its_route_while_the_other_route_passes(mesh):
    declare(mesh, replies=[HostReply("554 5.7.1 Account suspended", "dot", recipient="*@shop.example")])
    mesh.load("a", 0.1, since=1, until=50, even=True, domain="news.example")
    mesh.run(62)
    states = {route.class_id: find_main(route).state for route in ask_for(mesh, "GetRoutes").routes}
    assert states == {"shop": "refusing", "news": "up"}


def test_the_graph_marks_a_host_that_yields(mesh):
    mesh.host("main")
    mesh.host("spare", cost=5)
    mesh.relay("a", exits=["main", "spare"])
    mesh.load("a", 1.5, until=300, domains=20)
    mesh.way("a", "main", lost_replies=0.3)
    mesh.run(1)
    assert not mesh.graph("a").nodes["main"]["yields"]
    while not any("yields to spare" in item.text for item in mesh.health(notes=True)):
        assert mesh.now < 300
        mesh.run(10)
    assert [name for name, yields in mesh.graph("a").nodes(data="yields") if yields] == ["main"]
