"""Defines the `Case` of one message that is being routed, and works out which next hops it may not use, and why.

The view of a class has the hops that its mail may use in general. What depends on the message is decided here, once for
each decision. The steps of `next_hop` choose among the remaining hops, and `router.explain` shows the same reasons.

Rates and connections exclude no hop. They limit the free slots of a link.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass, field

from router.choice.class_view import ClassView
from router.choice.tier import Tier
from router.decision import Hop, RouteQuery, Rule
from router.links.measured_link import MeasuredLink
from router.refusals.runs import Run
from router.refusals.suspensions import Suspensions
from router.value import value
from router.waiting import NoHop


class Exclusion(enum.Enum):
    """Why a message may not use a next hop now. `router.explain.candidates` has the words for each reason."""

    FAILED = enum.auto()
    """The message has failed at the hop a moment ago."""
    SENDER_SUSPENDED = enum.auto()
    """The exit refuses the mail of the message's sender."""
    DOMAIN_SUSPENDED = enum.auto()
    """The exit refuses the mail for the domain of a recipient, or is blocked there."""
    MAY_BE_SPAM = enum.auto()
    """The mail of the sender may have been refused as spam, by this exit or by one whose backup it is."""
    SET_ASIDE = enum.auto()
    """The exit's canaries do not arrive."""
    QUOTA = enum.auto()
    """The exit's remaining quota is too small for the message."""
    QUOTA_UNCONFIRMED = enum.auto()
    """The other relays must first confirm their use of the exit's quota."""
    QUOTA_BY_TURNS = enum.auto()
    """The relays take turns at the last of the exit's quota, and it is another one's turn."""
    SITE_BUSY = enum.auto()
    """The MX hosts are not known yet, or take no more connections from this relay."""
    SITE_KEEPS_MAIL = enum.auto()
    """The hop is a peer, and the mail is for MX hosts that throttle this relay or are not known yet."""
    LEFT_TO_OTHER_CLASS = enum.auto()
    """Another class needs the exit more (`router.choice.competition`)."""


AT_EVERY_RELAY = (
    Exclusion.SENDER_SUSPENDED,
    Exclusion.DOMAIN_SUSPENDED,
    Exclusion.MAY_BE_SPAM,
    Exclusion.SET_ASIDE,
    Exclusion.QUOTA,
)
"""With these exclusions, the exit would not take the message from another relay either."""
BRIEF = (Exclusion.QUOTA_UNCONFIRMED, Exclusion.LEFT_TO_OTHER_CLASS)
"""With these exclusions the exit counts as merely busy, so that mail waits for it instead of using another tier."""
DELAYED_BY_QUOTA = (Exclusion.QUOTA_UNCONFIRMED, Exclusion.QUOTA_BY_TURNS)
OF_QUOTAS = (Exclusion.QUOTA, *DELAYED_BY_QUOTA)


@value
class Selected:
    """The link that a message takes, and the rule that has chosen it."""

    link: MeasuredLink
    rule: Rule
    owed_to: Hop | None = None
    """The smart host whose promised share the message serves, if it serves one."""
    is_for_backup: bool = False
    """True if the link leads to a peer, for the sake of a backup host."""


Choice = Selected | NoHop


@dataclass(slots=True)
class Case:
    """One message at the time `now`, with the hops of its class and what routing has found out about them so far."""

    query: RouteQuery
    view: ClassView
    now: float
    is_dry_run: bool
    """True if the choice is only shown, so that no look-up may begin and no domain may be queued for it."""

    # -- the hops that the message may not use --
    excluded: dict[Hop, Exclusion] = field(default_factory=dict)
    futile: tuple[Hop, ...] = ()
    """The exits to which it is of no use to send the message through another relay."""
    is_sent_to_backup: bool = False
    """True if the previous relay has found no regular exit for the message, and has sent it here for a backup."""
    awaits_site: bool = False
    """True if the MX hosts are excluded as `SITE_BUSY`, even if another exclusion has replaced that one."""

    # -- the hops that the message could have used, had they not been busy --
    tried_tiers: list[Tier] = field(default_factory=list)
    """The tiers whose exits and paths the message has been offered to, the cheapest first."""
    busy_peers: list[MeasuredLink] = field(default_factory=list)
    """The peers on the paths that the message may take."""
    awaits_tier: bool = False
    """True if this message may wait for one of the tried tiers, so that it uses a further one only as overflow."""
    awaits_gossip: bool = False
    """True if the relay has just started, and gossip may yet report a cheaper exit. The message waits for that too."""

    @property
    def may_wait(self) -> bool:
        """Whether the message has something to wait for that is cheaper than the tiers which it has not tried."""
        return self.awaits_tier or self.awaits_gossip

    @property
    def is_ordered(self) -> bool:
        """Whether the router is not free to choose, because a hop may have the message or the class is pinned."""
        return self.query.prefer is not None or self.view.is_pinned(self.now)

    @property
    def must_hand_over(self) -> bool:
        """Whether this relay wants to get rid of the message, so that it does not wait for its own exits."""
        return self.query.peers_only or self.view.draining

    @property
    def busy_exits(self) -> list[MeasuredLink]:
        """This node's exits in the tried tiers that are in service. There are none if only peers may take the mail."""
        if self.query.peers_only:
            return []
        return [link for tier in self.tried_tiers for link in tier.exits if link.in_service]

    def may_wait_for(self, link: MeasuredLink) -> bool:
        """Return True if the message may use a link that is in service, now or in a moment."""
        return link.in_service and (link.hop not in self.excluded or self.excluded[link.hop] in BRIEF)


def exclude_hops(case: Case, suspensions: Suspensions) -> None:
    """Exclude the hops that suspensions for a sender or domain, quotas and canaries keep from a message."""
    if suspended := list_sender_suspensions(case, suspensions):
        _exclude_suspended(case, suspended)
    if case.query.domains:
        _exclude_for_domains(case, suspensions)
    if not case.query.peers_only:
        _exclude_over_quota(case)
    for hop in case.view.set_aside:
        case.excluded[hop] = Exclusion.SET_ASIDE
    case.futile = case.query.refused_by
    for hop, exclusion in case.excluded.items():
        if exclusion in AT_EVERY_RELAY:
            case.futile += (hop,)


def list_sender_suspensions(case: Case, suspensions: Suspensions) -> dict[Hop, Run]:
    """Return the exits that are suspended for the sender of a message, and are not due to be tested.

    If that leaves no exit, those that have only deferred the sender's mail are still used.
    """
    query = case.query
    if query.sender is None or not suspensions.restricts(query.class_id, case.now):
        return {}
    if query.peers_only or case.is_ordered:
        return {}
    hops = [link.hop for link in case.view.exits if link.in_service]
    suspended = {}
    for hop in hops:
        run = suspensions.find(hop, query.class_id, query.sender)
        if run is not None and not run.pause.is_over(case.now) and not suspensions.refuses(hop, query.class_id):
            suspended[hop] = run
    if len(suspended) < len(hops):
        return suspended
    return {hop: run for hop, run in suspended.items() if run.firm}


def _exclude_suspended(case: Case, suspended: dict[Hop, Run]) -> None:
    """Exclude the exits that refuse the sender. If the mail may be spam, it must not spoil the backup hosts either."""
    if any(run.may_be_spam for run in suspended.values()):
        backups = [hop for tier in case.view.tiers if tier.is_backup for hop in sorted(tier.hops)]
        case.excluded |= dict.fromkeys((*suspended, *backups), Exclusion.MAY_BE_SPAM)
    else:
        case.excluded |= dict.fromkeys(suspended, Exclusion.SENDER_SUSPENDED)


def _exclude_for_domains(case: Case, suspensions: Suspensions) -> None:
    """Exclude the exits that do not get through to a recipient's domain, unless the message has no other exit.

    A blocked exit would lose the message. So it stays excluded for a while if the other exits have only just failed.
    """
    query = case.query
    if query.peers_only or case.is_ordered:
        return
    exits = set(map(Hop.parse, case.view.destination.exits)).difference(case.view.forbidden, case.view.set_aside)
    closed = suspensions.list_closed_to(query.domains, exits, query.class_id, case.now)
    others = {hop for hop in exits - closed if case.excluded.get(hop) not in AT_EVERY_RELAY}
    if not others:
        return
    if others.isdisjoint(case.view.list_reachable_exits(query.trace).difference(query.refused_by)):
        closed &= suspensions.list_lately_avoided(query.domains, case.now)
    case.excluded = dict.fromkeys(sorted(closed), Exclusion.DOMAIN_SUSPENDED) | case.excluded


def _exclude_over_quota(case: Case) -> None:
    query = case.query
    for link in case.view.exits:
        if link.limiter is None or not link.in_service:
            continue
        if link.limiter.lacks_quota(query.recipients, case.now, urgent=query.urgent):
            case.excluded[link.hop] = Exclusion.QUOTA
        elif not link.limiter.admits(query.recipients, case.now, urgent=query.urgent):
            by_turns = link.limiter.is_used_by_turns(query.recipients, urgent=query.urgent)
            case.excluded.setdefault(link.hop, Exclusion.QUOTA_BY_TURNS if by_turns else Exclusion.QUOTA_UNCONFIRMED)
