"""No command makes a host or node look healthy while it takes no mail."""

import pytest

from router.decision import HopState
from smtp_edge.admin.wording import CLOSED_STATES
from smtp_edge.cli.watch.cluster import show_nodes
from smtp_edge.cli.watch.routing import show_routes
from smtp_edge.cli.watch.status_text import show_status
from smtpmesh.admin.v1 import admin_pb2 as pb


def test_the_commands_and_the_router_agree_on_the_states_that_take_no_mail() -> None:
    assert {state for state in HopState if not state.takes_mail} == CLOSED_STATES


@pytest.mark.parametrize("state", ["refusing", "hanging"])
@pytest.mark.parametrize(("tier", "effect"), [("out", "; new mail would wait: no host takes mail now"), ("first", "")])
def test_a_host_that_is_only_tested_is_on_trial_and_has_no_scores(state: str, tier: str, effect: str) -> None:
    hop = pb.NextHop(hop="host:a", label="a", verdict="chosen", state=state, availability=1, reliability=1, samples=5)
    route = pb.RouteEntry(class_id="default", next_hops=[hop], tiers=[pb.Tier(state=tier)])
    text = show_routes(pb.GetRoutesResponse(routes=[route]))
    assert f"route default: 0 waiting{effect}\n" in text
    assert f"a host on-trial {state} - - - " in " ".join(text.split())


def test_a_dead_node_neither_sees_nor_is_seen() -> None:
    a, b, c = (pb.NodeName(node_id=name, name=name) for name in "abc")
    nodes = [
        pb.Node(node_id="a", name="a", state="up", sources=[b, c]),
        pb.Node(node_id="c", name="c", state="unreachable", sources=[a, b]),
    ]
    lines = show_nodes(pb.ListNodesResponse(nodes=nodes)).splitlines()
    assert [line.split("  ")[-1].strip() for line in lines[:3]] == ["seen by", "b", "nobody"]
    assert "c: lost by a, b" in lines


def test_status_says_the_effect_once_and_then_each_cause() -> None:
    answer = pb.GetStatusResponse(has_findings=True)
    for name in "ab":
        answer.findings.add(
            cause="exit-down",
            subject=name,
            level="critical",
            text=f"{name} is down",
            routes=["default"],
            waiting=8,
            since="2026-03-01T12:00:00Z",
        )
    lines = [line for line in show_status(answer).splitlines() if "smtpmesh docs" not in line]
    assert lines[-3:] == [
        "problem    no way out for default (8 waiting)",
        "cause      a is down",
        "cause      b is down",
    ]
