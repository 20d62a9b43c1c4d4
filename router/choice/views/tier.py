"""Defines a tier, which is the exits of a class that have the same cost, and finds the paths to them.

Each result is computed when a message first needs it. A node whose own exit is free needs none.

A node *feeds* an exit if it has a link to the exit that is not full. Mail that has come from such a node is not sent
to the same exit by a longer path, because that would add a transfer and no throughput.
"""

import math
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from operator import attrgetter

from router.choice.views.exclusions import Exclusion, ExclusionReason
from router.choice.views.peer_network import PeerNetwork
from router.decision import MX, Hop, Rule
from router.links.measured_link import MeasuredLink
from router.planning.paths import list_within_reach, measure_next_lengths
from router.planning.topology import Arc
from router.settings import BACKUP_COST
from router.value import value

Trace = tuple[str, ...]
"""The node ids of the nodes that a message has visited, oldest first."""
TRACES_MAX = 256
"""Most traces whose paths are cached for one tier. The cache is cleared when it is full."""


@dataclass(frozen=True, slots=True)
class PeerPath:
    """A peer that brings mail nearer to some exits."""

    link: MeasuredLink
    length: float
    """The length of the shortest path through the peer to one of those exits, from this node."""
    exits: frozenset[Hop]


@value
class ExitPath:
    """A path out of the cluster: a first hop, and the exit to which it leads. For a local exit, both are the same."""

    link: MeasuredLink
    exit: Hop
    length: float = 0.0
    """For a peer, the length of the shortest path that begins with it."""
    exclusions: tuple[Exclusion, ...] = ()
    """What keeps one message from the first hop or from the exit. `router.choice.views.exit_paths` adds these."""

    @property
    def is_excluded_everywhere(self) -> bool:
        """Whether the message is excluded from the path for a reason that holds at every node."""
        return any(exclusion.reason.at_every_node for exclusion in self.exclusions)

    def is_eligible(self, despite: Collection[ExclusionReason] = ()) -> bool:
        """Return True if the path is worth waiting for: it is at most busy, or excluded for reasons in `despite`."""
        return self.link.in_service and all(
            exclusion.reason.is_busy or exclusion.reason in despite for exclusion in self.exclusions
        )

    def works(self, despite: Collection[ExclusionReason] = ()) -> bool:
        """Return True if the path is worth waiting for, and its first hop needs no probe after a failure."""
        return self.link.usable and self.is_eligible(despite)

    def avoids(self, hops: Collection[Hop], first_hops: Collection[Hop] = ()) -> bool:
        """Return True if the path neither begins nor ends at one of `hops`, and begins at none of `first_hops`."""
        return self.exit not in hops and self.link.hop not in hops and self.link.hop not in first_hops


@dataclass(slots=True, eq=False, kw_only=True)
class Tier:
    """The exits of a class that have one cost, and the paths to them, for as long as the graph does not change."""

    cost: int
    hops: frozenset[Hop]
    """The exits of the tier that this node knows of, including those that refuse the class."""
    exits: tuple[MeasuredLink, ...]
    """This node's links to the exits of the tier, sorted by hop id."""
    own_arcs: Sequence[Arc]
    """The usable links among `exits`, with their weights."""
    remote_arcs: Sequence[Arc]
    """The usable links of other nodes to the exits of the tier."""
    network: PeerNetwork
    excluded_relays: frozenset[str]
    """The nodes that take no mail of the class from their peers."""
    draining: bool
    """Whether this node is being emptied, and so uses the exits of all other nodes beside its own."""
    _paths: dict[tuple[Trace, bool], Sequence[PeerPath]] = field(default_factory=dict)
    """A cache of the paths by trace, and by whether they are detours."""
    _exit_paths: dict[tuple[Rule, Trace], Sequence[ExitPath]] = field(default_factory=dict)
    """A cache of `list_exit_paths`."""
    _unfed_exits: dict[str, tuple[MeasuredLink, ...]] = field(default_factory=dict)
    """A cache of `_list_unfed_exits`."""

    @property
    def is_backup(self) -> bool:
        """Whether the tier takes no overflow."""
        return self.cost >= BACKUP_COST

    @property
    def hangs(self) -> bool:
        """Whether mail hangs on all usable links to the exits of the tier."""
        return all(arc.hang for arc in (*self.own_arcs, *self.remote_arcs))

    def select(self, hop: Hop) -> Tier:
        """Return a tier with only one of this tier's exits."""
        return Tier(
            cost=self.cost,
            hops=frozenset({hop}),
            exits=tuple(link for link in self.exits if link.hop == hop),
            own_arcs=[arc for arc in self.own_arcs if arc.hop == hop],
            remote_arcs=[arc for arc in self.remote_arcs if arc.hop == hop],
            network=self.network,
            excluded_relays=self.excluded_relays,
            draining=self.draining,
        )

    def works(self) -> bool:
        """Return True if an exit of the tier takes ordinary mail, here or at a node that this one reaches."""
        return any(link.usable and not link.is_quota_spent for link in self.exits) or bool(self.list_paths(()))

    def estimate_latency_s(self) -> float:
        """Return the latency that the quickest usable exit has without a queue; 0 if that is not known.

        The wait inside a host that has too much mail must not count, or the host would be given still more. For an
        exit that only other nodes reach, their typical latency is all that is known, and it includes that wait.
        """
        own_s = {link.hop: _estimate_unqueued_latency_s(link) for link in self.exits if link.usable}
        remote_s = [self.network.topology.get_latency_s(arc) for arc in self.remote_arcs if arc.hop not in own_s]
        return min([*own_s.values(), *remote_s], default=0.0)

    # -- paths ---------------------------------------------------------------------------------------------------------

    def list_paths(self, trace: Trace, *, detours: bool = False) -> Sequence[PeerPath]:
        """Return the paths for a message that has visited the nodes in `trace`, the shortest first.

        No path returns to those nodes, so the message cannot loop. Without `detours`, a path also avoids their
        well-connected neighbours, and the exits that any of these nodes feeds, because the message could have gone
        there in fewer transfers.
        """
        key = trace, detours and bool(trace)
        if key not in self._paths:
            if len(self._paths) >= TRACES_MAX:
                self._paths.clear()
            if detours:
                self._paths[key] = self._search_paths(avoided=frozenset(trace), feeders=frozenset())
            else:
                within_reach = list_within_reach(self.network.topology, trace)
                self._paths[key] = self._search_paths(avoided=within_reach, feeders=within_reach - self.excluded_relays)
        return self._paths[key]

    def list_exit_paths(self, rule: Rule, trace: Trace) -> Sequence[ExitPath]:
        """Return pairs of a peer and an exit to which it leads, the shortest path first. The result is cached.

        `rule` selects the kind of path, such as a detour. `trace` has the nodes that the message has visited.
        """
        if (rule, trace) not in self._exit_paths:
            if len(self._exit_paths) >= TRACES_MAX:
                self._exit_paths.clear()
            paths = self._list_paths_by_rule(rule, trace)
            self._exit_paths[rule, trace] = [
                ExitPath(path.link, hop, path.length) for path in paths for hop in sorted(path.exits)
            ]
        return self._exit_paths[rule, trace]

    def _list_paths_by_rule(self, rule: Rule, trace: Trace) -> Sequence[PeerPath]:
        """Return the paths through peers of one kind, for a message that has visited the nodes in `trace`.

        A detour avoids those nodes. A step back may return to one, but repeats no transfer. An overdue message may take
        a detour or go back. A second opinion is any exit of a peer that the message has not visited.
        """
        match rule:
            case Rule.DETOUR:
                return self.list_paths(trace, detours=True)
            case Rule.STEP_BACK:
                sent_to = {receiver for sender, receiver in pairwise(trace) if sender == self.network.node_id}
                shortest = [path for path in self.list_paths(()) if path.link.hop.name not in sent_to]
                return shortest or self._search_paths(avoided=frozenset(sent_to), feeders=frozenset())
            case Rule.OVERDUE:
                back = [path for path in self.list_paths(()) if path.link.hop.name in trace]
                return sorted([*self.list_paths(trace, detours=True), *back], key=attrgetter("length"))
            case Rule.SECOND_OPINION:
                peers = self.network.links.keys() - self.excluded_relays - set(trace)
                arcs = [arc for arc in self.remote_arcs if arc.origin in peers]
                return [PeerPath(self.network.links[arc.origin], 0.0, frozenset({arc.hop})) for arc in arcs]
            case _:
                return self.list_paths(trace)

    def _search_paths(self, avoided: frozenset[str], feeders: frozenset[str]) -> Sequence[PeerPath]:
        """Return the peers that lead to this tier's exits without entering an `avoided` node, the nearest first.

        A smart host is left out if one of the nodes in `feeders` has an unsaturated link to it, because a longer path
        would add no throughput.
        """
        arcs_by_exit = self._group_arcs(feeders)
        if not (arcs_by_exit and self.remote_arcs):
            return ()
        search = self.network.search((self.excluded_relays | avoided) - {self.network.node_id})
        lengths_by_peer: defaultdict[str, dict[Hop, float]] = defaultdict(dict)
        for hop, arcs in arcs_by_exit.items():
            for path in search.choose_paths(arcs):
                if path.first_relay:  # a direct link of this node only shows the search how many paths are needed
                    lengths_by_peer[path.first_relay].setdefault(hop, path.length)
        paths = [
            PeerPath(self.network.links[peer], min(lengths.values()), frozenset(lengths))
            for peer, lengths in lengths_by_peer.items()
        ]
        return sorted(paths, key=lambda path: (path.length, path.link.hop.id))

    def _group_arcs(self, feeders: frozenset[str]) -> dict[Hop, list[Arc]]:
        """Group the links of all nodes by exit, without the exits to which a node in `feeders` has a free link.

        MX hosts are always kept, because each node has its own connections to them. If this node drains, or leaves an
        exit to other members (standby), its mail is spread over all their links to the exit.
        """
        fed = {arc.hop for arc in self.remote_arcs if arc.origin in feeders and not arc.full}
        spread = self.hops if self.draining else {link.hop for link in self.exits if link.is_on_standby}
        arcs = [] if self.draining else [arc for arc in self.own_arcs if arc.hop.kind is not MX]
        # The path search adds paths until one is not saturated, so marking all links as full makes it use them all.
        arcs += [replace(arc, full=True) if arc.hop in spread else arc for arc in self.remote_arcs]
        arcs_by_exit: dict[Hop, list[Arc]] = {}
        for arc in arcs:
            if arc.hop not in fed or arc.hop.kind is MX:
                arcs_by_exit.setdefault(arc.hop, []).append(arc)
        return arcs_by_exit

    # -- exits for the mail of peers -----------------------------------------------------------------------------------

    def list_exits(self, trace: Trace, *, overflowed: bool = False) -> tuple[MeasuredLink, ...]:
        """Return this node's exits for a message from a peer: those to which that peer has no shorter free path.

        The peer is the last node in `trace`. If none of these exits is usable, all are returned, unless the message has
        `overflowed`, which means that the peer has sent it here for more expensive exits.
        """
        if not trace:
            return self.exits
        previous = trace[-1]
        if previous not in self._unfed_exits:
            self._unfed_exits[previous] = self._list_unfed_exits(previous)
        unfed = self._unfed_exits[previous]
        return unfed if overflowed or any(link.usable for link in unfed) else self.exits

    def _list_unfed_exits(self, previous: str) -> tuple[MeasuredLink, ...]:
        """Return this node's exits without those to which the node `previous` has a shorter path.

        That node can supply those exits without this one, unless the other link to the exit is saturated (full). Of two
        equal paths, the one through the lower node id counts as shorter, so that all nodes agree.
        """
        node_id = self.network.node_id
        lengths = measure_next_lengths(self.network.topology, previous, self.excluded_relays)
        if node_id not in lengths:
            return self.exits
        through_here = {arc.hop: lengths[node_id] + arc.weight for arc in self.own_arcs}
        fed = set()
        for arc in self.remote_arcs:
            if arc.hop in through_here and not arc.full:
                through_there = lengths.get(arc.origin, math.inf) + arc.weight
                if (through_there, arc.origin) < (through_here[arc.hop], node_id):
                    fed.add(arc.hop)
        return tuple(link for link in self.exits if link.hop not in fed)


def _estimate_unqueued_latency_s(link: MeasuredLink) -> float:
    """Return the typical latency of a host that has shown no queue yet, and 0 for any other host."""
    if not link.window.starting:
        return 0.0
    return min(link.latency.typical or 0.0, 2 * link.latency.least_s)
