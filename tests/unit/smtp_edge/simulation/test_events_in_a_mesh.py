"""Delivery events cross the mesh to the node that reaches their endpoint, and to no other endpoint."""

import asyncio
from types import SimpleNamespace

import aiohttp
import pytest
from msgspec.structs import replace

from smtp_edge.base.runtime.outside_server import ServerOut
from smtp_edge.config.event_route import add_event_route
from smtp_edge.config.own_classes import EVENTS_CLASS
from smtp_edge.config.sections.events import EventSettings
from smtp_edge.features.builtin_sinks.webhook import CONNECT_S
from smtp_edge.simulation import Mesh

pytestmark = pytest.mark.slow
URL = "https://events.test"


@pytest.fixture
def mesh():
    with Mesh(sample_s=0, delivery_events=True) as made:
        yield made


def start(mesh):
    """Start two branches and a gateway around a head office."""
    mesh.host("provider")
    mesh.relay("hq")
    for name in ("b2", "b1", "gw"):
        mesh.relay(name, ["provider"] if name == "gw" else [], no_direct_link=["b*", "gw"])
    mesh.run(5)


def configure(relay, events):
    """Reload a relay with another [events] section."""
    old = relay.settings
    hosts = tuple(host for host in old.smart_host if host.name != EVENTS_CLASS)
    routes = tuple(route for route in old.route if route.name != EVENTS_CLASS)
    new = add_event_route(replace(old, events=events, smart_host=hosts, route=routes))
    relay.reload(replace(new, sink=old.sink))


def cut_off(relay):
    """Let a relay's connections to the endpoint time out."""

    async def post(_request):
        await asyncio.sleep(CONNECT_S)
        raise ServerOut("no answer in time") from aiohttp.ConnectionTimeoutError()

    async def test_link():
        await asyncio.sleep(CONNECT_S)
        return "no connection in time"

    sink = relay.node.sinks.find("deliver", EVENTS_CLASS).sink
    sink._post = post
    sink.outside_servers = [SimpleNamespace(test_link=test_link, close=lambda: None, is_out=False)]


def arrives(mesh, within_s):
    before = len(mesh.delivery_events)
    mesh.send("b1", ["ann@example.net"])
    return mesh.run_until(lambda: len(mesh.delivery_events) > before, within_s)


def test_events_go_straight_to_a_declared_node_and_count_as_no_mail(mesh):
    start(mesh)
    for name in ("hq", "b2", "gw"):
        configure(mesh.relays[name], EventSettings(url=URL, elsewhere=True))
    mesh.run(5)
    assert arrives(mesh, 1)
    mesh.run(200)
    assert [event["type"] for event in mesh.delivery_events] == ["relayed"]
    assert mesh.taken("hq", "b2") == 0
    assert [relay.node.counters.accepted for relay in map(mesh.relays.get, ("b1", "hq", "gw"))] == [1, 1, 1]
    assert not any(map(mesh.health, mesh.relays))


def test_events_find_the_node_by_themselves(mesh):
    start(mesh)
    for name in ("hq", "b2", "gw"):
        cut_off(mesh.relays[name])
    mesh.run(70)  # until the next probe; a real node has tested the link at its start
    for _ in range(10):
        assert arrives(mesh, 1)
        mesh.run(20)
    assert mesh.taken("hq", "b2") == 0


def test_a_node_without_events_passes_them_on(mesh):
    start(mesh)
    configure(mesh.relays["gw"], EventSettings(url=URL, elsewhere=True))
    for name in ("hq", "b2"):
        configure(mesh.relays[name], EventSettings())
    mesh.run(5)
    assert arrives(mesh, 1)
    assert mesh.taken("gw", "provider") == 1


@pytest.mark.parametrize("urls", [["http://127.0.0.1/events"] * 4, [URL, URL, URL, "https://other.test"]])
def test_events_reach_no_other_endpoint(mesh, urls):
    start(mesh)
    for name, url in zip(("b1", "b2", "hq", "gw"), urls, strict=True):
        configure(mesh.relays[name], EventSettings(url=url))
    mesh.run(5)
    cut_off(mesh.relays["gw"])
    assert not arrives(mesh, 120)
    assert mesh.taken("gw", "hq") == 0


def test_events_wait_for_their_node_and_health_says_so(mesh):
    start(mesh)
    for name in ("b1", "hq", "gw"):
        configure(mesh.relays[name], EventSettings(url=URL, elsewhere=True))
    mesh.kill("b2")
    mesh.run(30)
    assert not arrives(mesh, 120)
    (waiting,) = [finding for finding in mesh.health("gw") if finding.cause == "events-wait"]
    assert "b2" in waiting.text
    mesh.restart("b2")
    assert mesh.run_until(lambda: mesh.delivery_events, 30)


def test_events_that_have_moved_are_no_stuck_mail_while_the_endpoint_is_down(mesh):
    mesh.host("provider")
    for name in ("b1", "b2"):
        mesh.relay(name, ["provider"])
    for relay in mesh.run(5).relays.values():
        configure(relay, EventSettings(url=URL))
        cut_off(relay)
    mesh.load("b1", 2, until=mesh.now + 30)
    mesh.run(120)
    assert mesh.taken("b1", "b2") > 0
    assert {finding.cause for finding in mesh.health()} == {"events-wait"}


def test_a_node_that_reaches_the_endpoint_keeps_its_backlog(mesh, monkeypatch):
    monkeypatch.setattr("smtp_edge.simulation.smtp.endpoint.REQUEST_S", 2.0)
    start(mesh)
    mesh.load("gw", 40, until=mesh.now + 5)
    mesh.run(60)
    assert len(mesh.delivery_events) == mesh.delivered
    assert mesh.taken("gw", "hq") == 0
