"""Tracks with which members this node should have gossip sessions, and which members it can reach through others.

The overlay (`membership`) names the neighbours, and skips those that cannot be reached, or to which the operator has
closed the link. A member is reachable if a path of two-way sessions leads to it, according to the SESSIONS records.
"""

import random
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from functools import cache

from gossip.linkstate import NodeId, NodeInfo
from gossip.protocol.database import LinkStateDatabase
from gossip.protocol.dialing import Contacts
from gossip.protocol.effects import Effects, PeerChange
from gossip.protocol.membership import Membership
from gossip.protocol.notices import NoticeBoard
from gossip.protocol.reserves import Reserves
from gossip.protocol.session import GossipSession
from gossip.settings import GossipSettings
from gossip.status import EventKind

Sessions = Callable[[NodeId], Iterable[NodeId]]
"""A function that returns the peers with which a given node advertises a gossip session."""


def reachable(origin: NodeId, local: Iterable[NodeId], sessions: Sessions) -> frozenset[NodeId]:
    """Return the nodes that `origin` can reach over a chain of gossip sessions, including itself.

    `local` are the current peers of `origin`.
    """
    reached = {origin, *local}
    queue = deque(local)
    while queue:
        node = queue.popleft()
        for peer in sessions(node):
            if peer not in reached and node in sessions(peer):
                reached.add(peer)
                queue.append(peer)
    return frozenset(reached)


def path_to_neighbour(
    origin: NodeId,
    local: Iterable[NodeId],
    target: NodeId,
    sessions: Sessions,
    *,
    skipped: frozenset[NodeId],
    hops: int,
) -> list[NodeId] | None:
    """Find the shortest path to another neighbour of `target` that avoids `target` and `skipped`.

    The path includes both ends. Return None if there is none within `hops` steps.
    """
    wanted = {node for node in sessions(target) if target in sessions(node)} - skipped - {origin}
    avoided = skipped | {origin, target}
    queue = deque((node, 1) for node in local if node != target and node not in skipped)
    predecessors = {node: origin for node, _ in queue}
    while queue:
        node, distance = queue.popleft()
        if node in wanted:
            return _trace_path(origin, node, predecessors)
        if distance < hops:
            for peer in sessions(node):
                if peer not in predecessors and peer not in avoided:
                    predecessors[peer] = node
                    queue.append((peer, distance + 1))
    return None


def _trace_path(origin: NodeId, end: NodeId, predecessors: Mapping[NodeId, NodeId]) -> list[NodeId]:
    """Return the path from `origin` to `end`, given the node from which a search reached each other node."""
    path = [end]
    while path[-1] != origin:
        path.append(predecessors[path[-1]])
    return path[::-1]


REACH_MIN_S = 0.05
"""The shortest pause between two computations of which members are reachable."""
REACH_S_PER_MEMBER = 0.001
"""This time, multiplied by the number of members, is the pause between two computations of which are reachable.

A computation takes about a microsecond for each session of each member, so it uses less than 2 % of the time.
"""


class Neighbourhood:
    """Tracks with which members this node should have sessions, and which members it can reach through others."""

    def __init__(
        self,
        node_id: NodeId,
        settings: GossipSettings,
        rng: random.Random,
        members: Membership,
        database: LinkStateDatabase,
        sessions: Mapping[NodeId, GossipSession],
        contacts: Contacts,
        notices: NoticeBoard,
        now: float,
    ) -> None:
        self._node_id = node_id
        self._settings = settings
        self._rng = rng
        self._database = database
        self._sessions = sessions
        self._contacts = contacts
        self._notices = notices
        self._own: NodeInfo | None = None
        self.reserves = Reserves(node_id, database)
        self.members = members
        self.neighbours: frozenset[NodeId] = frozenset()
        """The members with which this node should have a gossip session."""
        self.neighbours_stale = True
        self.reached: frozenset[NodeId] = frozenset({node_id})
        """This node, and the members on a path of two-way sessions from here."""
        self.reach_stale = True
        self.reach_at = now
        """The earliest time at which the set of reachable members may be computed again."""
        self._dial_silent_at = now + settings.silent_node_s * (0.5 + rng.random())

    def mark_stale(self) -> None:
        """Note that a session began or ended, so that the neighbours and the reachable members are computed again."""
        self.neighbours_stale = True
        self.reach_stale = True

    def record_own(self, info: NodeInfo) -> None:
        """Record what this node says about itself, which names the members that it must not dial."""
        self.neighbours_stale |= info.no_direct_link != (self._own.no_direct_link if self._own is not None else ())
        self._own = info
        self.record_info(self._node_id, info)

    def record_info(self, node: NodeId, info: NodeInfo) -> None:
        """Record what a member says about itself, which may name reserves."""
        if self.reserves.record(node, info):
            self.mark_stale()

    def has_left(self, node: NodeId) -> bool:
        """Return True if a member's last advertisement said that it was shutting down."""
        info = self._database.info(node)
        return info is not None and info.left

    def is_missed(self, node: NodeId) -> bool:
        """Return True if a node is unreachable although it was neither shut down nor forgotten by an operator."""
        return node not in self.reached and not self.has_left(node) and not self._notices.is_forgotten(node)

    def choose(self, now: float) -> None:
        """Recompute the neighbours with which this node should have sessions."""
        self.neighbours_stale = False
        self.reserves.update()
        neighbours = self.members.neighbours(self._is_stepped_over)
        if neighbours is not None:
            if self.reserves:  # a session on a reserve can rest only if there are others
                neighbours |= self.members.neighbours(self._is_no_regular_neighbour) or frozenset()
            self.neighbours = frozenset(filter(self.may_dial, neighbours))
            self._contacts.set_neighbours(self.neighbours, self._sessions, now)

    def may_dial(self, node: NodeId) -> bool:
        """Return False if this node's operator has said that it has no direct link to a member."""
        own = self._own
        if own is None or not own.no_direct_link:
            return True
        other = self._database.info(node)
        return other is None or own.may_dial(other)

    def _is_stepped_over(self, node: NodeId) -> bool:
        """Return True if a member cannot be reached, so that another one should replace it as a gossip neighbour."""
        if not self.may_dial(node):
            return True
        if node in self._sessions:
            return False
        return self._contacts.stepped_over(node) or self._database.isolated(node)

    def _is_no_regular_neighbour(self, node: NodeId) -> bool:
        return node in self.reserves or self._is_stepped_over(node)

    def dial_silent_member(self, now: float) -> None:
        """Dial a random unreachable member from time to time.

        After a network partition, each side has chosen new neighbours among itself, and would otherwise never contact
        the other side again.
        """
        if now < self._dial_silent_at:
            return
        self._dial_silent_at = now + self._settings.silent_node_s * (0.5 + self._rng.random())
        silent = [
            node
            for node in self.members
            if node != self._node_id and node not in self._sessions and node not in self._contacts.by_node
        ]
        lost = [
            node
            for node in filter(self.may_dial, silent)
            if (node not in self.reached if self._settings.track_reach else self._database.isolated(node))
        ]
        if lost:
            self._contacts.try_once(self._rng.choice(lost), now)

    def compute_reached(self, effects: Effects, now: float) -> None:
        """Find the members to which a path of gossip sessions leads, and report the changes in `effects`."""
        self.reach_stale = False
        self.reach_at = now + max(REACH_MIN_S, REACH_S_PER_MEMBER * len(self.members))
        peers = [*self._sessions, *self._contacts.lingering()]
        reached = reachable(self._node_id, peers, self._database.sessions)
        self.reserves.needed_for = reached - self._reach_without_reserves(peers) if self.reserves else frozenset()
        for node in sorted(reached - self.reached):
            effects.event(EventKind.NODE_REACHABLE, node)
            if node not in self._sessions:
                effects.peers.append(PeerChange(node, True, "reachable through others"))
        for node in sorted(self.reached - reached):
            left = self.has_left(node)
            effects.event(EventKind.NODE_LEFT if left else EventKind.NODE_UNREACHABLE, node)
            effects.peers.append(PeerChange(node, False, "it was stopped" if left else "its neighbours have lost it"))
        effects.changed |= reached != self.reached
        self.reached = reached

    def _reach_without_reserves(self, peers: Iterable[NodeId]) -> frozenset[NodeId]:
        self.reserves.update()
        regular = [peer for peer in peers if peer not in self.reserves]
        return reachable(self._node_id, regular, cache(self.reserves.list_regular_peers))
