"""Defines what the router knows about the next hops of one destination class."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from router.choice.views.exclusions import Exclusion, ExclusionReason
from router.choice.views.tier import PeerPath, Tier
from router.decision import MX, Hop, Pin
from router.links.measured_link import MeasuredLink
from router.policy import DestinationClass
from router.value import value


@value
class ClassView:
    """The next hops that can take the mail of one destination class. It is built again when the graph changes."""

    destination: DestinationClass
    exits: tuple[MeasuredLink, ...]
    """This node's links to the exits of the class, sorted by hop id."""
    peers: tuple[MeasuredLink, ...]
    """The links to the nodes that accept mail of the class, sorted by hop id. Some may lead to no exit."""
    tiers: tuple[Tier, ...]
    """The exits of the class, here and at other nodes, grouped by their cost. The cheapest come first."""
    fallbacks: tuple[MeasuredLink, ...]
    """The smart hosts that take mail for direct delivery when its MX hosts cannot (`router.choice.direct`)."""
    remote_exits: Mapping[str, frozenset[Hop]]
    """The usable exits to which each other node has a direct link, by the node's node id."""
    shares: Mapping[Hop, float]
    """The fraction of the mail that is promised to each smart host to which some node has a usable link."""
    compute_ranks: Callable[[], Mapping[str, float]]
    """Returns the distance of each peer from an exit without this node, by node id. It can take milliseconds."""

    # -- what is left out --
    exclusions: Mapping[Hop, Exclusion]
    """The hops that no mail of the class may use. They are not among `exits` and `peers`."""
    blocking_rules: Sequence[str]
    """The rules of the policy that exclude working hops, if they leave the class without a path."""
    ejected: tuple[MeasuredLink, ...]
    """The links among `exits` and `peers` on which mail hangs. They stay in their tiers, as a last resort."""
    hanging: Mapping[Hop, str]
    """The exits that hang for every node which reaches them, each with the step."""

    # -- an operator's orders --
    pin: Pin | None
    """The order to send all mail of the class to one hop, if any. It may have expired meanwhile."""
    draining: bool
    """Whether this node is being emptied."""

    named_hops: tuple[Hop, ...] = ()
    """If the view is narrowed to hops that somebody has named, all of them in their order.

    `tiers` then has that order too, with one exit in each, and only the exits that other nodes have.
    """
    named: tuple[MeasuredLink, ...] = ()
    """This node's links to those hops."""
    has_reserves: bool = False
    """Whether the cluster has reserves, which the paths of `tiers` avoid."""
    reserve_tiers: tuple[Tier, ...] = ()
    """If so, the same tiers with the paths over reserves too."""
    uses_reserves: bool = False
    """Whether those have replaced `tiers`, for a message that has no other path."""

    def open_reserves(self) -> ClassView:
        """Return the view for a message that has no working path without a reserve."""
        return replace(self, tiers=self.reserve_tiers, has_reserves=False, reserve_tiers=(), uses_reserves=True)

    @property
    def mx_link(self) -> MeasuredLink | None:
        """This node's link to the MX hosts of the class, or None if it does not deliver the class directly."""
        is_direct = self.exits and self.exits[0].hop.kind is MX
        return self.exits[0] if is_direct and not self.named_hops else None

    def is_pinned(self, now: float) -> bool:
        return self.pin is not None and now < self.pin.until

    def find_link(self, hop: Hop) -> MeasuredLink | None:
        """Return the link to one of the class's exits or peers, or None."""
        return next((link for link in (*self.exits, *self.peers) if link.hop == hop), None)

    def list_excluded(self, *reasons: ExclusionReason) -> list[Hop]:
        """Return the hops that the class may not use for one of these reasons."""
        return [hop for hop, exclusion in self.exclusions.items() if exclusion.reason in reasons]

    def list_paths(self) -> Sequence[PeerPath]:
        """Return the paths to all tiers, also over reserves, for a message that has not been at another node."""
        return [path for tier in (*self.tiers, *self.reserve_tiers) for path in tier.list_paths(())]

    def has_path(self) -> bool:
        """Return True if a peer that is in service leads to an exit."""
        return any(path.link.in_service for path in self.list_paths())

    def has_unknown_exit(self) -> bool:
        """Return True if some exits have a cost, and the route names one that no node is known to reach.

        The unknown exit may be cheaper than the known ones, so a node that has just started waits to hear of it.
        """
        if not self.tiers or not self.tiers[-1].cost:  # the last tier is the dearest
            return False
        known = set(self.exclusions).union(*(tier.hops for tier in self.tiers))
        return not {hop.id for hop in known}.issuperset(self.destination.exits)

    def list_working_tiers(self) -> list[Tier]:
        """Return the tiers that take mail now, the cheapest first. Those that hang do so only if no other works."""
        working = [tier for tier in self.tiers if tier.works()]
        if not self.hanging:
            return working
        return [tier for tier in working if not tier.hangs] or working

    def list_tiers_in_use(self, cost_max: int) -> list[Tier]:
        """Return the cheapest tier that works, and the further ones up to the cost to which mail overflows."""
        working = self.list_working_tiers()
        return working[:1] + [tier for tier in working[1:] if tier.cost <= cost_max]
