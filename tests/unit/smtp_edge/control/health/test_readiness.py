"""A node that cannot store mail sends clients away only if another machine may serve them better."""

import pytest

from gossip.linkstate import NodeId, NodeInfo, NodeRecord, Snapshot
from gossip.status import MemberState, MemberStatus
from smtp_edge.control.health.readiness import expects_better_machine


@pytest.mark.parametrize(
    ("cluster", "is_unready"),
    [
        ("a self", False),
        ("a self, b up", True),
        ("a self, b up cannot_store", False),
        ("a self, b suspect cannot_store", False),
        ("a self, b up cannot_store, c reachable", True),
        ("a self, b up cannot_store, c unreachable", False),
        ("a self, b unreachable cannot_store", True),
        ("a self, b left", False),
        ("a self, b left, c unreachable", True),
        ("a self, b up draining, c up overloaded", False),
        ("a-1 self, a-2 up", False),
        ("a self, a-2 unreachable", False),
        ("a-1 self, a-2 up cannot_store, b unreachable", True),
        ("a-1 self, a-2 up, b-1 up, b-2 up cannot_store", False),
        ("a self, b-1 up, b-2 unreachable cannot_store", True),
    ],
)
def test_clients_are_sent_to_a_better_machine_and_not_away_from_all(cluster: str, is_unready: bool) -> None:
    members = []
    records = []
    for name, state, *flags in map(str.split, cluster.split(",")):
        members.append(MemberStatus(NodeId(name), name, MemberState[state.upper()], 0, machine=name.rpartition("-")[0]))
        records.append(NodeRecord(NodeId(name), NodeInfo(name, "", "", **dict.fromkeys(flags, True))))
    assert expects_better_machine(members, Snapshot("", tuple(records))) is is_unready
