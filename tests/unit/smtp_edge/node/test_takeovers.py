"""What a node does when other relays have taken over the queue of a dead one."""

from types import SimpleNamespace

import pytest

from smtp_edge.node.takeovers import Takeovers

MACHINES = {"mx1-1": "mx1", "mx1-2": "mx1", "mx": "", "mx-1": ""}
"""For each node, the machine whose worker it is."""


@pytest.mark.parametrize(("queue", "node"), [("mx1", "mx1-1"), ("mx1-2", "mx1-2"), ("mx", "mx"), ("mx-1", "mx-1")])
def test_transfers_without_a_reply_are_looked_up_for_the_node_of_the_dead_queue(queue: str, node: str) -> None:
    nodes = [SimpleNamespace(node_id=it, info=SimpleNamespace(name=it, machine=MACHINES[it])) for it in MACHINES]
    asked: list[str] = []
    parts = SimpleNamespace(
        gossip=SimpleNamespace(snapshot=lambda: SimpleNamespace(nodes=nodes)),
        doubts=SimpleNamespace(look=lambda relay, _: asked.append(relay)),
        context=SimpleNamespace(store=SimpleNamespace(find_received=None)),
    )
    Takeovers(parts, lambda: None).shared(queue)
    assert asked == [node]
