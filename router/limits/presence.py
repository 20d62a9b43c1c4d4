"""Decides how much of a limit the nodes may use while some members of the cluster are absent.

A node that has stopped in an orderly way sends nothing, and counts for nothing. One that is *away* may be dead, or may
be sending on the other side of a partition. So each side keeps to its part, unless it has the majority. Exceeding a
rate or a number of connections costs only refusals, and most members that are away are dead.

Parts and the majority are counted in machines, because workers share the fate of their machine.
"""

from collections.abc import Collection, Iterable
from fractions import Fraction

from gossip.linkstate import NodeRecord

WHOLE = Fraction(1)


class Presence:
    """The members of a cluster that have not stopped, of which some are `away`, as seen from the node `node_id`."""

    def __init__(self, node_id: str, members: Iterable[NodeRecord], away: Collection[str]) -> None:
        self._node_id = node_id
        self._members = tuple(members)
        self._machines = {node_id: node_id}
        """The machine of each member, by node id."""
        self._machines |= {node.node_id: identify_machine(node) for node in self._members}
        self.away = frozenset(self._machines.keys() & away)
        self.present = frozenset(self._machines.keys() - self.away)
        self.has_majority = not self.away or self.compute_part(self._machines) > Fraction(1, 2)

    def suppose_away(self, node_ids: Collection[str]) -> Presence:
        """Return the presence after further members have died."""
        return Presence(self._node_id, self._members, self.away.union(node_ids))

    def list_siblings(self) -> list[str]:
        """Return the node ids of the workers of this node's machine."""
        own = self._machines[self._node_id]
        return [node_id for node_id, machine in self._machines.items() if machine == own]

    def compute_part(self, others: Iterable[str]) -> Fraction:
        """Return the part of a limit that belongs to the machines on this side, if the `others` have the limit too."""
        holders = {self._node_id, *others} & self._machines.keys()
        all_machines = {self._machines[node_id] for node_id in holders}
        present_machines = {self._machines[node_id] for node_id in holders - self.away}
        return Fraction(len(present_machines), len(all_machines))


def identify_machine(node: NodeRecord) -> str:
    """Return a name that a member has in common with the other workers of its machine, and with nobody else."""
    return node.info.machine or node.node_id
