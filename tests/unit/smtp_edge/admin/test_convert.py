"""Every term reaches the field of its name: all values differ, so that none can stand in for another."""

import dataclasses
from datetime import UTC, datetime
from typing import Any

import pytest
from google.protobuf import json_format
from google.protobuf.message import Message

from gossip.linkstate import (
    ClassLoad,
    LinkState,
    LinkStatus,
    Load,
    NodeId,
    NodeInfo,
    NodeRecord,
    TlsLevel,
    Version,
)
from gossip.status import MemberState, MemberStatus
from router.decision import CandidateVerdict, Hop, HopKind, HopState
from router.explain.reports import Candidate, Decision, Explanation, RouteRow
from smtp_edge.admin.responses import convert
from smtpmesh.admin.v1 import admin_pb2 as pb
from tests.unit.smtp_edge.admin.views import STATS

CANDIDATE = Candidate(
    hop=Hop(HopKind.SMART_HOST, "up"),
    label="uplink",
    verdict=CandidateVerdict.NO_SLOT,
    room=4,
    backlog_here=2,
    backlog_there=3,
    backlog_age_s=4.5,
    rank_here=5.5,
    rank_there=6.5,
    availability=0.25,
    reliability=0.5,
    capacity_mps=7.5,
    capacity_proven=True,
    bytes_per_s=17.5,
    bandwidth_bytes_per_s=18.5,
    full=True,
    latency_s=8.5,
    window=9,
    inflight=10,
    state=HopState.SUSPECT,
    share=0.75,
    cost=11,
    reason="full",
    usable=True,
    flow_share=0.625,
    tags=("eu",),
    site="big-mail",
    tier=14,
    share_min=0.125,
    samples=12,
    length=15.5,
    arrival_s=16.5,
    is_reserve=True,
)
SHOWN = {
    "hop": "host:up",
    "plan_share": 0.625,
    "label": "uplink",
    "verdict": "no-slot",
    "gain": 4.0,
    "backlog_here": "2",
    "backlog_there": "3",
    "backlog_age_s": 4.5,
    "backlog_source": "exit",
    "rank_here": 5.5,
    "rank_there": 6.5,
    "availability": 0.25,
    "reliability": 0.5,
    "capacity_mps": 7.5,
    "capacity_proven": True,
    "bytes_per_s": 17.5,
    "bandwidth_bytes_per_s": 18.5,
    "full": True,
    "latency_s": 8.5,
    "window": 9,
    "inflight": 10,
    "state": "suspect",
    "share": 0.75,
    "cost": 11,
    "site": "big-mail",
    "tier": 14,
    "share_min": 0.125,
    "samples": 12,
    "length": 15.5,
    "arrival_s": 16.5,
    "is_reserve": True,
    "reason": "full",
}
DECISION = Decision("default", CANDIDATE.hop, "planned share", (CANDIDATE,), "root", 0.0)

NOW = datetime(2026, 3, 1, 12, 0, tzinfo=UTC)


def shown(message: Message) -> Any:
    return json_format.MessageToDict(message, preserving_proto_field_name=True)


def test_a_candidate_keeps_every_term() -> None:
    assert shown(convert.convert_candidate(CANDIDATE)) == SHOWN


def test_no_field_of_a_candidate_has_a_default() -> None:
    """A default would let the router leave a new column unfilled, and no linter would notice."""
    assert [field.name for field in dataclasses.fields(Candidate) if field.default is not dataclasses.MISSING] == []


def test_unknown_fields_of_a_candidate_are_omitted() -> None:
    values = {name: getattr(CANDIDATE, name) for name in CANDIDATE.__slots__}
    unknown = dict.fromkeys(("backlog_age_s", "rank_here", "rank_there", "latency_s", "flow_share"))
    message = convert.convert_candidate(Candidate(**{**values, **unknown}))
    assert not set(unknown).intersection(shown(message))


def test_a_row_keeps_rule_exits_and_backlog() -> None:
    row = RouteRow("default", ("host:up",), DECISION, 12)
    assert shown(convert.convert_row(row)) == {
        "class_id": "default",
        "exits": ["host:up"],
        "next_hops": [SHOWN],
        "rule": "planned share",
        "backlog": "12",
    }


def test_an_explanation_keeps_bound_bottleneck_and_paths() -> None:
    explanation = Explanation(DECISION, 13.5, ("a -> up",), ("a -> up", "a -> b -> up"))
    answer = shown(convert.convert_explanation("x@y.test", "everything", ("host:up",), explanation))
    assert answer.pop("route")["next_hops"] == [SHOWN]
    assert answer == {
        "address": "x@y.test",
        "class_id": "default",
        "matched_rule": "everything",
        "database_root": "root",
        "chosen": "host:up",
        "site": "big-mail",
        "bound_mps": 13.5,
        "bottleneck": ["a -> up"],
        "paths": ["a -> up", "a -> b -> up"],
    }


def test_a_decision_to_hold_chooses_nothing() -> None:
    held = Decision("default", None, "hold: no path", (), "root", 0.0)
    assert convert.convert_explanation("x@y.test", "all", (), Explanation(held, 0.0, (), ())).chosen == ""


NODE = NodeRecord(
    NodeId("b" * 32),
    NodeInfo("relay-b", "192.0.2.2:1", "192.0.2.2:2", "east", "smtpmesh/9", True, True, True, True, "digest"),
    (),
    Load(14_000, 500, (ClassLoad("default", 15, 16),)),
    Version(17, 18),
    19.5,
)


MEMBER = MemberStatus(
    NODE.node_id, "relay-b", MemberState.SUSPECT, 20.5, (NodeId("c" * 32),), "silent", "abcd", False, 21, 22.5
)


def test_a_node_keeps_what_it_says_of_itself_and_how_it_is_seen() -> None:
    names = {"c" * 32: "relay-c"}
    message = convert.convert_node(
        NODE, MEMBER, session=True, routes_digest="digest", sinks_digest="", names=names, at=NOW
    )
    assert shown(message) == {
        "node_id": "b" * 32,
        "name": "relay-b",
        "zone": "east",
        "gossip_address": "192.0.2.2:1",
        "mesh_address": "192.0.2.2:2",
        "software": "smtpmesh/9",
        "session": True,
        "age_s": 19.5,
        "version": "17.18",
        "draining": True,
        "overloaded": True,
        "no_transit": True,
        "routes_digest": "digest",
        "backlogs": [{"class_id": "default", "count": "15", "oldest_s": 16.0}],
        "accept_capacity_mps": 14.0,
        "state": "suspect",
        "since_s": 20.5,
        "sources": [{"node_id": "c" * 32, "name": "relay-c"}],
        "reason": "silent",
        "root": "abcd",
        "in_sync": False,
        "lag_s": 0.021,
        "round_trip_s": 0.0225,
    }


def test_session_fields_are_omitted_for_a_node_without_a_session() -> None:
    member = MemberStatus(NODE.node_id, "relay-b", MemberState.REACHABLE, 1)
    message = convert.convert_node(
        NODE, member, session=False, routes_digest="digest", sinks_digest="", names={}, at=NOW
    )
    assert not {"in_sync", "lag_s", "round_trip_s", "root", "session"} & set(shown(message))


def test_sources_are_in_the_order_of_their_names() -> None:
    member = dataclasses.replace(MEMBER, sources=(NodeId("c" * 32), NodeId("d" * 32)))
    names = {"c" * 32: "relay-z", "d" * 32: "relay-y"}
    message = convert.convert_node(
        NODE, member, session=False, routes_digest="digest", sinks_digest="", names=names, at=NOW
    )
    assert [source.name for source in message.sources] == ["relay-y", "relay-z"]


def test_a_source_that_left_is_named_by_its_id_alone() -> None:
    message = convert.convert_node(
        NODE, MEMBER, session=False, routes_digest="digest", sinks_digest="", names={}, at=NOW
    )
    assert shown(message)["sources"] == [{"node_id": "c" * 32}]


def test_the_own_node_has_no_age() -> None:
    own = MemberStatus(NODE.node_id, "relay-b", MemberState.SELF, 1)
    message = convert.convert_node(
        NODE, own, session=False, routes_digest="other", sinks_digest="other", names={}, at=NOW
    )
    assert (message.self, message.age_s, message.session) == (True, 0.0, False)
    assert (message.routes_differ, message.sinks_differ) == (True, True)


def test_the_stats_of_gossip_keep_every_field() -> None:
    answer = shown(convert.convert_stats(STATS))
    names = {"tombstones": "stones", "timeout_factor": "patience", "local_lag_s": "own_lag_s"}
    expected = {names.get(name, name): value for name, value in dataclasses.asdict(STATS).items()}
    assert set(answer) == set(expected)
    assert {name: numbers(value) for name, value in answer.items()} == expected


def numbers(value: Any) -> Any:
    """64-bit numbers are texts in protobuf's JSON."""
    if isinstance(value, dict):
        return {key: int(item) for key, item in value.items()}
    return int(value) if isinstance(value, str) and value.isdecimal() else value


def test_a_link_keeps_every_score_in_the_units_of_its_name() -> None:
    promised = (("eu", "x"), TlsLevel.VERIFIED, 70_000)
    classes = ("default", "other")
    link = LinkState("peer:" + "c" * 32, LinkStatus.HALF_OPEN, 900, 800, 7_500, 6_000, 5, 4, classes, *promised)
    assert shown(convert.convert_link(NODE, link, {"c" * 32: "relay-c"})) == {
        "origin": "b" * 32,
        "origin_name": "relay-b",
        "hop": "peer:" + "c" * 32,
        "hop_label": "relay-c",
        "length": 1.5,
        "state": "half-open",
        "availability": 0.9,
        "reliability": 0.8,
        "capacity_mps": 7.5,
        "latency_s": 0.006,
        "samples": 5,
        "cost": 4,
        "classes": ["default", "other"],
        "condition": "half-open",
        "usual_condition": "half-open",
        "age_s": 19.5,
        "tags": ["eu", "x"],
        "tls": "verified",
        "size_bytes_max": "70000",
    }


def test_every_state_of_a_link_has_a_word() -> None:
    links = [LinkState("host:a", status, 1000, 1000, 0, 0) for status in LinkStatus]
    words = {convert.convert_link(NODE, link, {}).state for link in links}
    not_of_the_link = {HopState.SET_ASIDE, HopState.OUT_OF_QUOTA, HopState.HANGING, HopState.STANDBY, HopState.LATE}
    advertised = set(HopState) - not_of_the_link - {HopState.REFUSING}
    assert words == {state.value for state in advertised}, "one that refuses is advertised as down"


@pytest.mark.parametrize(("machine", "heirs"), [("mx", ["other"]), ("", [])])
def test_the_queue_of_a_dead_node_is_not_that_of_a_node_with_a_similar_name(machine: str, heirs: list[str]) -> None:
    node = pb.Node(name="mx-1", machine=machine)
    convert.show_heirs(node, {"mx": {"other": 3}})
    assert [heir.node_name for heir in node.heirs] == heirs
