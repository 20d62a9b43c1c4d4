"""Defines the `RoutingContext` of one message that is being routed, and the `Choice` in which routing ends."""

from dataclasses import dataclass, field, replace

from router.binding import Binding
from router.choice.views.class_view import ClassView
from router.choice.views.exclusions import Exclusion, ExclusionReason, RoutingMode
from router.choice.views.tier import Tier
from router.decision import Hop, RouteQuery, Rule
from router.links.measured_link import MeasuredLink
from router.value import value
from router.waiting import NoHop


@value
class Selected:
    """The link that a message takes, and the rule that has chosen it."""

    link: MeasuredLink
    rule: Rule
    owed_to: Hop | None = None
    """The smart host whose promised share the message serves, if it serves one."""
    is_for_backup: bool = False
    """True if the link leads to a peer, for the sake of a backup host."""
    binding: Binding | None = None
    """The fallback hosts for whose sake the message goes to a peer, if it does."""


Choice = Selected | NoHop


@dataclass(slots=True)
class RoutingContext:
    """The state of one routing decision: a message, the hops of its class, and what has been found out about them."""

    query: RouteQuery
    view: ClassView
    mode: RoutingMode
    now: float
    is_dry_run: bool
    """True if the choice is only shown, so that no look-up may begin and no domain may be queued for it."""

    # -- the hops that the message may not use --
    exclusions: dict[Hop, list[Exclusion]] = field(default_factory=dict)
    """What the detectors have found. `gate.check` has the whole answer for a hop, and `exit_paths` for a path."""
    excluded_everywhere: tuple[Hop, ...] = ()
    """The exits that would not take the message from any node, so that no path through a peer may end there."""
    may_transfer: bool = True
    """False if the message has made all the transfers between nodes that it may."""
    waiting_count: int = 1
    """How many messages of the class wait here. They are only counted for mail that may have to wait for a line."""
    is_sent_to_backup: bool = False
    """True if the previous node has found no regular exit for the message, and has sent it here for a backup."""
    exit_refuses_other_mail: bool = False
    """True if the exit that has refused the message refuses other mail too, so that the message may go elsewhere."""
    too_narrow: tuple[MeasuredLink, ...] = ()
    """The links whose lines would not get the message through any sooner (`router.choice.load.narrow_lines`)."""
    hosts_to_test: tuple[Hop, ...] = ()
    """The hosts with poor scores that the message takes first in their tiers, to show whether they have recovered."""

    # -- the hops that the message could have used, had they not been busy --
    tried_tiers: list[Tier] = field(default_factory=list)
    """The tiers whose exits and paths the message has been offered to, the cheapest first."""
    busy_peers: list[MeasuredLink] = field(default_factory=list)
    """The peers on the paths that the message may take."""
    awaits_tier: bool = False
    """True if this message may wait for one of the tried tiers, so that it uses a further one only as overflow."""
    awaits_gossip: bool = False
    """True if the node has just started, and gossip may yet report a cheaper exit. The message waits for that too."""

    @property
    def may_wait(self) -> bool:
        """Whether a cheaper exit may soon take the message, so that it uses the untried tiers only as overflow."""
        return self.awaits_tier or self.awaits_gossip

    @property
    def is_unconstrained(self) -> bool:
        """Whether the router may choose any exit or path of the class."""
        return self.mode is RoutingMode.ROUTER

    @property
    def must_hand_over(self) -> bool:
        """Whether this node wants to get rid of the message, so that it does not wait for its own exits."""
        return self.query.peers_only or self.view.draining

    @property
    def busy_exits(self) -> list[MeasuredLink]:
        """This node's exits in the tried tiers that are in service. There are none if only peers may take the mail."""
        if self.query.peers_only:
            return []
        return [link for tier in self.tried_tiers for link in tier.exits if link.in_service]

    def has_exclusion(self, reason: ExclusionReason) -> bool:
        """Return True if the message is kept from any hop for this reason."""
        return any(self.is_excluded(hop, reason) for hop in self.exclusions)

    def is_excluded(self, hop: Hop, *reasons: ExclusionReason) -> bool:
        """Return True if the message is excluded from a hop for one of these reasons."""
        return hop in self.exclusions and any(exclusion.reason in reasons for exclusion in self.exclusions[hop])

    def list_closed_to_domain(self) -> list[Hop]:
        """Return the hops that are ejected for the message's domain, but take other mail."""
        return [hop for hop, exclusions in self.exclusions.items() if any(item.is_of_domain for item in exclusions)]

    def add_exclusion(self, hop: Hop, exclusion: Exclusion) -> None:
        """Keep the message from a hop, and also from the paths to it if the reason holds at every node."""
        self.exclusions.setdefault(hop, []).append(exclusion)
        if exclusion.reason.at_every_node:
            self.excluded_everywhere += (hop,)

    def open_reserves(self) -> None:
        """Let the message use the paths over reserves too, and forget which tiers it has tried."""
        self.view = self.view.open_reserves()
        self.tried_tiers = []
        self.busy_peers = []
        self.awaits_tier = False

    def copy_without(self, *reasons: ExclusionReason) -> RoutingContext:
        """Return the context as it was before any tier was tried, without the exclusions for these reasons."""
        copy = replace(
            self,
            exclusions={},
            excluded_everywhere=self.query.refused_by,
            tried_tiers=[],
            busy_peers=[],
            awaits_tier=False,
        )
        for hop, exclusions in self.exclusions.items():
            for exclusion in exclusions:
                if exclusion.reason not in reasons:
                    copy.add_exclusion(hop, exclusion)
        return copy
