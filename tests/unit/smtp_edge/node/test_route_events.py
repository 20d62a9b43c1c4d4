"""Drains of any node are events."""

from dataclasses import replace

from gossip.linkstate import NodeId, NodeInfo, NodeRecord, Snapshot
from smtp_edge.node.route_events import DrainWatch

NODE = NodeId("a" * 32)


def test_a_drain_is_an_event_when_it_begins_and_when_it_ends() -> None:
    watch, info = DrainWatch(), NodeInfo("mx1", "192.0.2.1:7946", "192.0.2.1:7925")
    seen = []
    for draining in (True, True, False, False, True):
        record = NodeRecord(NODE, replace(info, draining=draining))
        seen.append([event.text for event in watch.compare(Snapshot("", (record,)))])
    assert seen == [[], [], ["takes mail again"], [], ["drains"]]
