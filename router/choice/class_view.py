"""Defines what the forwarding rule knows about the next hops of one destination class. This module does no I/O."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from router.choice.tier import Tier, Trace, Way
from router.decision import Hop, Pin
from router.links.measured_link import MeasuredLink
from router.policy import DestinationClass, PolicyRefusal


@dataclass(frozen=True, slots=True)
class ClassView:
    """The next hops that can take the mail of one destination class. It is built again when the graph changes."""

    wanted: DestinationClass
    exits: tuple[MeasuredLink, ...]
    """This node's links to the exits of the class, sorted by hop id."""
    neighbours: tuple[MeasuredLink, ...]
    """The links to the relays that accept mail of the class, sorted by hop id. Some may lead to no exit."""
    tiers: tuple[Tier, ...]
    """The exits of the class, here and at other relays, grouped by their cost. The cheapest come first."""
    shares: Mapping[Hop, float]
    """The fraction of the mail that is promised to each smart host to which some relay has an open link."""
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
    set_aside: tuple[Hop, ...] = ()
    """The smart hosts of the route that get only canaries. They are in no tier, so mail neither waits nor overflows."""

    def find_ways(self, trace: Trace) -> Sequence[Way]:
        """Return the ways to all tiers for a message that has visited the given relays."""
        return [way for tier in self.tiers for way in tier.find_ways(trace)]

    def has_unknown_exit(self) -> bool:
        """Return True if some exits have a cost, and the route names one that no relay is known to reach."""
        known = {hop.id for hop in (*self.refused, *self.set_aside)}.union(
            hop.id for tier in self.tiers for hop in tier.hops
        )
        return any(tier.cost for tier in self.tiers) and not known.issuperset(self.wanted.exits)

    def list_working(self) -> list[Tier]:
        """Return the tiers that take mail now, the cheapest first."""
        return [tier for tier in self.tiers if tier.works()]

    def list_in_use(self, cost_max: int) -> list[Tier]:
        """Return the cheapest tier that works, and the further ones up to the cost to which mail overflows."""
        return [tier for at, tier in enumerate(self.list_working()) if not at or tier.cost <= cost_max]

    @property
    def pinned(self) -> MeasuredLink | None:
        """The link to the hop that the operator pinned the class to; None if there is none that serves the class."""
        if self.pin is None:
            return None
        link = next((link for link in (*self.exits, *self.neighbours) if link.hop == self.pin.hop), None)
        return link if link is None or link.exit or link.hop.name in self.find_ranks() else None
