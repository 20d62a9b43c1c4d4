"""From the routing tables of the nodes to the graph of one route."""

import pytest

from router.decision import HopState
from smtp_edge.admin.client.health import NodeState
from smtp_edge.admin.client.rates import Key
from smtp_edge.admin.client.sample import Sample
from smtp_edge.tools.web.columns import LinkMemory, arrange
from smtp_edge.tools.web.graph import build_graph, list_routes
from smtp_edge.tools.web.page_data import build_page
from smtpmesh.admin.v1 import admin_pb2 as pb


def hop(name, state="up", **fields):
    return pb.NextHop(hop=name, state=state, **fields)


def row(*hops, class_id="default", **fields):
    return pb.RouteEntry(class_id=class_id, exits=["host:main", "host:spare"], next_hops=hops, **fields)


def build(rows, flows=(), links=(), route="default", worked=frozendict()):
    nodes = [pb.Node(node_id=name, name=name, state="up") for name in "ab"]
    tables = {name: pb.GetRoutesResponse(routes=own) for name, own in rows.items()}
    relays = {name: NodeState(pb.GetStatusResponse(), pb.GetQueueResponse(), table) for name, table in tables.items()}
    sample = Sample(0.0, "a", nodes, links, relays)
    rates = {Key(*flow.split(), "accepted"): 2.0 for flow in flows}
    return build_graph(sample, rates, build_page(sample, rates)["relays"], route, worked)


def test_the_providers_of_the_route_stand_by_tier_and_only_one_with_its_mail_is_in_use():
    table = row(hop("host:spare", cost=10), hop("host:main"), hop("host:other"))
    graph = build({"a": [table]}, ["a default host:main", "a partners host:spare"])
    tiers = [[(host["name"], host["status"]["text"]) for host in tier["providers"]] for tier in graph["tiers"]]
    assert tiers == [[("main", "in use")], [("spare", "ready")]]


@pytest.mark.parametrize("flows", [[], ["a default host:main"]])
@pytest.mark.parametrize("state", HopState)
def test_a_link_is_marked_only_in_a_state_that_takes_mail(state, flows):
    (link,) = build({"a": [row(hop("host:main", state, verdict="chosen"))]}, flows)["links"]
    assert (link["is_path"], not link["fault"]) == (state.takes_mail, state.takes_mail)


@pytest.mark.parametrize(
    ("own", "why"),
    [
        (row(), "it has no link to main"),
        (row(hop("host:main", "down")), "its own link to main is down"),
        (row(hop("host:main", verdict="no-slot")), "its own link to main is full"),
        (row(hop("host:main", "standby")), "it leaves the connections to main to other nodes, which share the limits"),
        (row(hop("host:spare", cost=5)), "it has no link to main, and the providers that it reaches itself cost more"),
        (row(hop("host:main"), pinned_to="peer:b"), "an operator has pinned the route"),
    ],
)
def test_the_graph_says_why_mail_goes_through_a_peer(own, why):
    own.next_hops.append(hop("peer:b"))
    own.tiers.add(state="first", exits=["host:main"])
    graph = build({"a": [own], "b": [row(hop("host:main"))]}, ["a default peer:b", "b default host:main"])
    assert graph["detours"] == [{"node": "a", "through": ["b"], "why": why}]


def test_a_node_that_does_not_answer_has_the_links_that_gossip_knows_with_their_age():
    heard = pb.Link(origin_name="b", hop="host:main", classes=["default"], age_s=40, reliability=0.5, samples=20)
    (link,) = build({"a": []}, links=[heard])["links"]
    assert [link[key] for key in ("from", "age_s", "reliability", "tone")] == ["b", 40, 0.5, "warn"]


def test_a_link_has_its_bytes_and_says_whether_it_is_full_or_a_reserve():
    (link,) = build({"a": [row(hop("peer:b", bytes_per_s=1500.4, full=True, is_reserve=True))]})["links"]
    assert [link[key] for key in ("bytes_per_s", "is_full", "is_reserve")] == [1500, True, True]


@pytest.mark.parametrize(
    ("with_exit", "joined", "columns"),
    [
        ("abcde", "ab bc", "abcde"),
        ("", "ab bc", "abcde"),
        ("de", "ac bc cd ec", "ab c de"),
        ("de", "ae bd ce", "bac de"),
        ("e", "de cd", "cab d e"),
    ],
)
def test_nodes_stand_by_their_distance_from_the_providers(with_exit, joined, columns):
    assert " ".join(map("".join, arrange("abcde", with_exit, joined.split()))) == columns


@pytest.mark.parametrize(
    ("has_never_answered", "has_worked", "columns"),
    [(False, False, [["a", "b"]]), (True, False, [["b"], ["a"]]), (True, True, [["a", "b"]])],
)
def test_a_node_keeps_its_place_while_a_link_that_has_worked_is_down(has_never_answered, has_worked, columns):
    down = pb.Link(origin_name="b", hop="host:main", state="down", has_never_answered=has_never_answered)
    memory = LinkMemory()
    memory.record([pb.Link(origin_name="b", hop="host:main", state="up")] if has_worked else [], [])
    memory.record([down], [])
    rows = {"a": [row(hop("host:main"))], "b": [row(hop("host:main", "down"), hop("peer:a"))]}
    assert build(rows, links=[down], worked=memory.worked)["columns"] == columns


@pytest.mark.parametrize("stopped", ["branch", "hq", "gw"])
def test_a_mesh_keeps_its_columns_and_providers_when_a_node_stops_in_an_orderly_way(stopped):
    ways = [("branch", "peer:hq"), ("hq", "peer:branch"), ("hq", "peer:gw"), ("gw", "peer:hq"), ("gw", "host:main")]
    memory = LinkMemory()
    for gone in (None, stopped):
        nodes = [pb.Node(node_id=it, name=it, state="left" if it == gone else "up") for it in ("branch", "hq", "gw")]
        left = [(origin, to) for origin, to in ways if gone not in (origin, to.removeprefix("peer:"))]
        links = [pb.Link(origin_name=origin, hop=to, state="up", classes=["default"]) for origin, to in left]
        sample = Sample(
            0.0,
            "a",
            nodes,
            links,
            {"a": NodeState(pb.GetStatusResponse(), pb.GetQueueResponse(), pb.GetRoutesResponse())},
        )
        relays = build_page(sample, {})["relays"]
        memory.record(links, relays)
    graph = build_graph(sample, {}, relays, "default", memory.worked)
    assert graph["columns"] == [["branch"], ["hq"], ["gw"]]
    assert [host["name"] for tier in graph["tiers"] for host in tier["providers"]] == ["main"]
    assert {link["is_stale"] for link in graph["links"] if link["from"] == stopped} == {True}


def test_direct_delivery_is_one_route_that_a_dead_domain_does_not_stop():
    states = {"mx:x.example": "down", "mx:y.example": "up", "mx:z.example": "up"}
    rows = [row(hop(name, state), class_id=name) for name, state in states.items()]
    flows = [f"a {name} {name}" for name in list(states)[1:]]
    (link,) = build({"a": rows}, flows, route=list_routes(["delivery-events", *states])[0])["links"]
    assert (link["to"], link["state"], link["mps"]) == ("MX hosts", "up", 4.0)


def test_a_route_without_a_way_out_is_shown_first():
    assert list_routes(["default", "news", "shop"], {"shop"}) == ["shop", "default", "news"]


def test_a_graph_counts_only_the_waiting_mail_of_its_route():
    queue = pb.GetQueueResponse(classes=[pb.ClassBacklog(class_id="shop", count=7)])
    sample = Sample(0.0, "a", [], [], {"a": NodeState(pb.GetStatusResponse(), queue, pb.GetRoutesResponse())})
    assert [build_graph(sample, {}, [], route)["waiting"] for route in ("default", "shop")] == [{"a": 0}, {"a": 7}]


@pytest.mark.parametrize(
    ("waiting", "stopped", "first"),
    [
        (["news"], [], "news"),
        (["news", "shop"], [], "shop"),
        (["news"], ["default", "news"], "news"),
        (["mx:slow.example"], [], "default"),
    ],
)
def test_a_route_with_stuck_mail_is_shown_before_an_empty_one(waiting, stopped, first):
    queue = pb.GetQueueResponse(classes=[pb.ClassBacklog(class_id=name, count=1, oldest_s=60) for name in waiting])
    spent = pb.RouteEntry(class_id="shop", next_hops=[hop("host:main", "out-of-quota")])
    state = NodeState(pb.GetStatusResponse(), queue, pb.GetRoutesResponse(routes=[spent]))
    assert list_routes(["default", "news", "shop", "mx:slow.example"], stopped, [state])[0] == first


def test_a_failover_is_named_and_mail_that_goes_both_ways_is_no_detour():
    rows = {a: [row(hop("host:main", "down"), hop("host:spare", cost=10), hop(f"peer:{b}"))] for a, b in ("ab", "ba")}
    graph = build(rows, ["a default host:spare", "a default peer:b", "b default peer:a"])
    assert (graph["failover"], graph["detours"]) == ("spare has taken over from main (down)", [])
