"""Decides whether a node that cannot store mail should send the clients of a load balancer elsewhere. No I/O.

A node that lacks its database or a required keeper still relays what the next hop takes at once. If all nodes called
themselves unready for a fault that they share, the balancer would turn every client away.
"""

from collections.abc import Sequence

from gossip.linkstate import NodeInfo, Snapshot
from gossip.machines import machine_name
from gossip.status import MemberState, MemberStatus

GONE = (MemberState.LEFT, MemberState.REVOKED)
"""The states of members that are known to take no mail for the cluster."""


def expects_better_machine(members: Sequence[MemberStatus], snapshot: Snapshot) -> bool:
    """Return True if another machine stores new mail, or if this one reaches no other and so may be cut off.

    One worker that stores none makes its whole machine no better, because one probe answers for all workers.
    """
    own = {machine_name(member) for member in members if member.state is MemberState.SELF}
    others = [member for member in members if member.state not in GONE and machine_name(member) not in own]
    reached = [member for member in others if member.state is not MemberState.UNREACHABLE]
    if not reached:
        return bool(others)
    hindered = {node.node_id for node in snapshot.nodes if _is_hindered(node.info)}
    no_better = {machine_name(member) for member in reached if member.node_id in hindered}
    return any(machine_name(member) not in no_better for member in reached)


def _is_hindered(node: NodeInfo) -> bool:
    return node.cannot_store or node.draining or node.overloaded
