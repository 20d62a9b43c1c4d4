"""Defines what the forwarding rule knows about the next hops of one destination class. This module does no I/O."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from router.decision import BACKUP_COST, Hop, Pin
from router.links.measured_link import MeasuredLink
from router.policy import DestinationClass, PolicyRefusal


@dataclass(frozen=True, slots=True)
class Way:
    """A neighbour that brings mail nearer to some exits."""

    edge: MeasuredLink
    length: float
    """The length of the shortest path to one of those exits, from this node."""
    exits: frozenset[Hop]


@dataclass(frozen=True, slots=True)
class ClassView:
    """The next hops that can take the mail of one destination class. It is built again when the graph changes."""

    wanted: DestinationClass
    exits: tuple[MeasuredLink, ...]
    """This node's links to the exits of the class, sorted by hop id."""
    neighbours: tuple[MeasuredLink, ...]
    """The links to the relays that accept mail of the class, sorted by hop id. Some may lead to no exit."""
    find_ways: Callable[[tuple[str, ...]], Sequence[Way]]
    """Returns the ways of a message that has visited the given relays, the shortest first."""
    find_detours: Callable[[tuple[str, ...]], Sequence[Way]]
    """Returns the ways that avoid the given relays, including those that these could have taken themselves."""
    find_exits: Callable[[tuple[str, ...]], tuple[MeasuredLink, ...]]
    """Returns the exits for which a message has come here through the given relays. Other relays feed the rest."""
    find_ranks: Callable[[], Mapping[str, float]]
    """Returns the distance of each neighbour from an exit without this node, by node id. It can take milliseconds."""
    refused: Mapping[Hop, PolicyRefusal] = field(default_factory=dict)
    """This node's exits and neighbours that the policy of the class excludes."""
    blocked: str = ""
    """The policy rule that excludes all paths of the class, as a text for operators; empty if none does."""
    pin: Pin | None = None
    """The operator's order to send all mail of the class to one hop, if any. It may have expired meanwhile."""
    beyond: Mapping[str, frozenset[Hop]] = field(default_factory=dict)
    """The usable exits to which each other relay has a direct link, by the relay's node id."""
    refusing: Mapping[Hop, str] = field(default_factory=dict)
    """This node's exits that are excluded because they refuse the class, with their reply."""
    fallbacks: tuple[MeasuredLink, ...] = ()
    """The smart hosts that take mail for direct delivery when its MX hosts cannot (`router.choice.direct`)."""

    def carrying(self, avoid: Sequence[Hop] = (), dead_ends: tuple[str, ...] = ()) -> tuple[MeasuredLink, ...]:
        """Return the exits of this node that may carry the class's mail now: the backups only if they are needed."""
        regular = tuple([edge for edge in self.exits if edge.cost < BACKUP_COST])
        return self.exits if len(regular) == len(self.exits) or self.needs_backup(avoid, dead_ends) else regular

    def needs_backup(self, avoid: Sequence[Hop], dead_ends: tuple[str, ...] = ()) -> bool:
        """Return True if no relay has a usable regular exit, or if the usable ones of this node are all in `avoid`.

        `dead_ends` are the relays from which the message has come back. Gossip may not tell yet that they have none.
        """
        regular = [edge for edge in self.exits if edge.cost < BACKUP_COST and edge.open]
        if regular:
            return all(edge.hop in avoid for edge in regular)
        return not any(way.length < BACKUP_COST for way in self.find_detours(dead_ends))

    @property
    def pinned(self) -> MeasuredLink | None:
        """The link to the hop that the operator pinned the class to; None if there is none that serves the class."""
        if self.pin is None:
            return None
        edge = next((edge for edge in (*self.exits, *self.neighbours) if edge.hop == self.pin.hop), None)
        return edge if edge is None or edge.exit or edge.hop.name in self.find_ranks() else None
