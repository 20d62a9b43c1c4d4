"""The routing table, the graph, the metrics and the console agree on whether a smart host takes mail."""

import pytest

from smtp_edge.admin.calls.table import Calls
from smtp_edge.admin.client.health import NodeState
from smtp_edge.admin.client.sample import Sample
from smtp_edge.admin.metrics.sample import read_sample
from smtp_edge.simulation import HostReply
from smtp_edge.tools.web.page_data import build_page
from smtpmesh.admin.v1 import admin_pb2 as pb
from tests.long_form import for_release

pytestmark = pytest.mark.slow

ACCOUNT_CLOSED = HostReply("554 5.7.1 Your account has been suspended", at="mail")
OUT_OF_ORDER = HostReply("451 4.3.0 Internal server error", at="dot")


async def read_views(node):
    """Return the node's routing table, its metrics and the console's page."""
    calls = Calls(node)
    routes = await calls.answer("GetRoutes", pb.GetRoutesRequest())
    status = await calls.answer("GetStatus", pb.GetStatusRequest())
    members = await calls.answer("ListNodes", pb.ListNodesRequest())
    links = await calls.answer("ListLinks", pb.ListLinksRequest())
    states = {host.hop: host.state for host in routes.hosts}
    assert {host.hop: host.state for host in status.hosts} == states
    assert {link.hop: link.condition for link in links.links if link.origin == status.node_id}.items() >= states.items()
    relays = {"r1": NodeState(status, pb.GetQueueResponse(), routes)}
    page = build_page(Sample(0.0, "r1", members.nodes, links.links, relays), {})
    return routes, await read_sample(node), page


@pytest.mark.parametrize(
    ("limits", "fault", "state", "words"),
    [
        ([], lambda mesh: None, "up", "ready"),
        ([], lambda mesh: mesh.kill("a"), "down", "down"),
        ([], lambda mesh: mesh.drain("a"), "draining", "draining"),
        *for_release(
            ([], lambda mesh: mesh.answer("a", ACCOUNT_CLOSED), "refusing", "refusing mail"),
            ([], lambda mesh: mesh.answer("a", OUT_OF_ORDER), "refusing", "refusing mail"),
            ([], lambda mesh: mesh.swallow("a"), "set-aside", "set aside"),
            (["60/day"], lambda mesh: None, "out-of-quota", "out of quota"),
        ),
    ],
    ids=["sound", "down", "drained", "suspended", "deferring", "set aside", "out of quota"],
)
def test_every_view_shows_the_same_condition(mesh, limits, fault, state, words):
    mesh.host("a", limits=limits)
    mesh.host("b", cost=10)
    mesh.relay("r1", ["a", "b"])
    mesh.canary(interval_s=3, timeout_s=5)
    mesh.load("r1", 4)
    mesh.run(10)
    fault(mesh)
    mesh.run(30)

    routes, metrics, page = mesh._runner.run(mesh.relays["r1"].call(read_views))

    in_table = {hop.label: hop.state for hop in routes.routes[0].next_hops}
    assert in_table == {"a": state, "b": "up"}
    assert {host.hop: host.state for host in routes.hosts} == {"host:a": state, "host:b": "up"}
    for graph in (mesh.graph("r1"), mesh.graph("r1", "default")):
        assert graph.nodes["a"]["state"] == state
        assert {edge["state"] for *_, edge in graph.in_edges("a", data=True)} <= {state} - {"set-aside"}
    assert metrics.hop_states[state] == (2 if state == "up" else 1)
    assert {hop.name: hop.up for hop in metrics.hops} == {"a": state == "up", "b": True}
    assert {host["name"]: host["status"]["text"] for host in page["exits"]} == {"a": words, "b": "ready"}
    assert page["totals"]["hosts_in_use"] == (2 if state == "up" else 1)


def test_a_host_stays_down_while_it_is_retried(mesh):
    mesh.host("a")
    mesh.relay("r1", ["a"])
    mesh.load("r1", 4)
    mesh.run(5)
    mesh.silence("a")
    assert mesh.run_until(lambda: mesh.relays["r1"].edge_state("host:a") == "half-open", limit_s=600)
    routes, _, _ = mesh._runner.run(mesh.relays["r1"].call(read_views))
    assert [hop.state for hop in routes.routes[0].next_hops] == ["down"]


@pytest.mark.parametrize(("limits", "replies"), [(["20/day"], []), ([], [ACCOUNT_CLOSED])], ids=["quota", "suspended"])
def test_a_host_that_takes_no_mail_has_no_share(mesh, limits, replies):
    mesh.host("a", limits=limits)
    mesh.host("b")
    mesh.relay("r1", ["a", "b"])
    mesh.answer("a", *replies)
    mesh.load("r1", 5, until=15)
    mesh.run(90)
    routes, _, _ = mesh._runner.run(mesh.relays["r1"].call(read_views))
    assert {hop.label: hop.share for hop in routes.routes[0].next_hops} == {"a": 0, "b": 1}


def test_a_refused_message_of_another_route_does_not_make_a_suspension_look_outdated(mesh):
    mesh.host("a")
    mesh.host("b")
    mesh.relay("r1", ["a", "b"])
    mesh.route("only-a", domains=["partner.example"], via=["a"])
    mesh.route("default", via=["a", "b"])
    mesh.answer("a", ACCOUNT_CLOSED)
    mesh.load("r1", 3, until=1, domain="partner.example", even=True)
    mesh.hold("r1", at=2)
    mesh.drain("b", at=50)
    mesh.send("r1", ["ann@example.org"], at=60)
    mesh.run(60.5)
    routes, _, _ = mesh._runner.run(mesh.relays["r1"].call(read_views))
    assert {host.hop: host.state for host in routes.hosts}["host:a"] == "refusing"


def test_all_mail_follows_the_first_message_that_the_only_host_accepts_again(mesh):
    mesh.host("a", replies=[OUT_OF_ORDER])
    mesh.relay("r1", ["a"])
    for number in range(8):
        mesh.send("r1", ["ann@example.net"], at=1 + 3 * number)
    mesh.run(100)
    mesh.answer("a")
    mesh.send("r1", ["ann@example.net"], at=101)
    mesh.run(5)
    assert mesh.delivered == 9
