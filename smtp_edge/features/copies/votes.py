"""Counts the votes on whether a node is dead. This module does no I/O.

Each machine has one vote, however many workers it has, because workers share the fate of their machine. A machine
votes against a node if its workers miss that node. Since they reach each other, they all miss it or none does. The
node's own machine never votes against it, and a machine whose workers were all stopped in an orderly way has no vote.

One rule follows from that: a keeper may take over if a majority votes against the owner, and the owner may send for as
long as the machines that have heard from it leave no such majority.

Nodes of 0.5.0 and earlier count each worker. While one of them is a member, a node counts in both ways, and acts only
if both allow it. So any owner and any keeper have one way of counting in common, and never both send.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Set
from dataclasses import dataclass, field
from typing import Self

from gossip.linkstate import NodeId
from gossip.status import MembershipView


@dataclass(frozen=True, slots=True)
class _Count:
    """One way to group nodes into voters. A node that is not in `groups` is a voter by itself."""

    own: str = ""
    """The voter to which this node belongs."""
    groups: Mapping[NodeId, str] = field(default_factory=dict)

    def find_voters(self, nodes: Iterable[NodeId]) -> set[str]:
        """Return the voters to which these nodes belong, except that of this node."""
        return {self.groups.get(node, node) for node in nodes} - {self.own}

    def find_witnesses(self, nodes: Iterable[NodeId], party: NodeId) -> set[str]:
        """Return the voters to which these nodes belong, except those of this node and of `party`."""
        return self.find_voters(nodes) - self.find_voters([party])

    def list_heard_at(self, standing: MembershipView) -> list[float]:
        """Return when each other voter has last heard from this node, the latest first."""
        heard_at: dict[str, float] = {}
        for node, at in standing.heard_at.items():
            for voter in self.find_voters([node]):
                heard_at[voter] = max(at, heard_at.get(voter, at))
        return sorted(heard_at.values(), reverse=True)

    def find_backed_at(self, standing: MembershipView) -> float:
        """Return when half of all voters, with this node's own, have last heard from it."""
        needed = len(self.find_voters(_list_running(standing))) // 2
        if not needed:
            return math.inf
        times = self.list_heard_at(standing)
        return times[needed - 1] if len(times) >= needed else -math.inf


@dataclass(frozen=True, slots=True)
class Electorate:
    """The voters of a cluster, as one node sees them. By default, each node has a machine of its own."""

    machines: _Count = field(default_factory=_Count)
    counts_workers: bool = False

    @classmethod
    def of(cls, standing: MembershipView) -> Self:
        return cls(_Count(standing.own_machine, standing.machines), standing.counts_workers)

    @property
    def _counts(self) -> tuple[_Count, ...]:
        return (self.machines, _Count()) if self.counts_workers else (self.machines,)

    def has_majority(
        self, owner: NodeId, misses: Mapping[NodeId, bool], standing: MembershipView, more: Set[NodeId]
    ) -> bool:
        """Return True if a majority votes against `owner`, whom this node misses.

        `misses` has the answers of other nodes. `more` are members that count although gossip has forgotten them.
        """
        members = _list_running(standing) | more
        objecting = [node for node, is_missed in misses.items() if not is_missed]
        for count in self._counts:
            against = count.find_witnesses(misses, owner) - count.find_voters(objecting)
            if 2 * (1 + len(against)) <= 1 + len(count.find_voters(members)):
                return False
        return True

    def find_backed_at(self, standing: MembershipView) -> float:
        """Return the latest time at which too many voters have heard from this node to leave a majority against it.

        It is infinite if there can be no such majority.
        """
        return min(count.find_backed_at(standing) for count in self._counts)

    def find_heard_at(self, standing: MembershipView) -> float:
        """Return when any other machine has last heard from this node. It is infinite if none is reachable."""
        return max(self.machines.list_heard_at(standing), default=math.inf)

    def rules_out(self, keeper: NodeId, denying: Set[NodeId], others: Set[NodeId]) -> bool:
        """Return True if `keeper` has had no majority against this node, since the `denying` nodes know of none.

        That is so if more witnesses deny it than are silent. Any one worker may have given its machine's vote, so a
        machine is silent until all its workers have answered.
        """
        for count in self._counts:
            silent = count.find_witnesses(others - denying, keeper)
            if len(count.find_witnesses(denying, keeper) - silent) <= len(silent):
                return False
        return True

    def has_third_machine(self, nodes: Iterable[NodeId], party: NodeId) -> bool:
        """Return True if one of these nodes is neither on the machine of this node nor on that of `party`."""
        return bool(self.machines.find_witnesses(nodes, party))

    def is_pair(self, others: Set[NodeId]) -> bool:
        """Return True if the cluster has no third voter, so that no keeper can get a majority against a running one."""
        return all(len(count.find_voters(others)) <= 1 for count in self._counts)


def list_removed(standing: MembershipView) -> set[NodeId]:
    """Return the workers that have stopped for good, because their machine runs with fewer workers now."""
    running = {standing.own_machine, *(standing.machines.get(node, "") for node in standing.heard_at)} - {""}
    return {node for node in standing.drained if standing.machines.get(node) in running}


def list_witnesses(standing: MembershipView) -> set[NodeId]:
    """Return the other members whose answer can be waited for."""
    return {*standing.heard_at, *standing.away_s} - list_removed(standing)


def _list_running(standing: MembershipView) -> set[NodeId]:
    """Return the other members that were not stopped in an orderly way."""
    return {*standing.heard_at, *standing.away_s} - standing.stopped
