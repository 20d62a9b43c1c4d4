"""Drains of any node and changes of this node's next hops are events."""

from __future__ import annotations

from dataclasses import replace

from gossip.linkstate import NodeId, NodeInfo, NodeRecord, Snapshot
from gossip.status import EventKind
from router.decision import Hop, HopKind, HopState, Transition
from smtp_edge.node.route_events import DrainWatch, describe_transition

NODE = NodeId("a" * 32)


def test_a_drain_is_an_event_when_it_begins_and_when_it_ends() -> None:
    watch, info = DrainWatch(), NodeInfo("mx1", "192.0.2.1:7946", "192.0.2.1:7925")
    seen = []
    for draining in (True, True, False, False, True):
        record = NodeRecord(NODE, replace(info, draining=draining))
        seen.append([event.text for event in watch.compare(Snapshot("", (record,)))])
    assert seen == [[], [], ["takes mail again"], [], ["drains"]]


def test_a_next_hop_that_goes_down_is_an_event_of_this_node() -> None:
    change = Transition(Hop(HopKind.SMART_HOST, "s1"), HopState.UP, HopState.DOWN, "connection refused")
    event = describe_transition(NODE, "s1", change)
    assert (event.kind, event.node_id, event.text) == (EventKind.NEXT_HOP, NODE, "s1: up -> down, connection refused")
