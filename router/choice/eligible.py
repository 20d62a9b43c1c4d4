"""Works out once for each decision which next hops a message may not use, and why. This module does no I/O.

The view of a class has the hops that its mail may use in general. What depends on the message is decided here. The
forwarding rule chooses among the remaining hops, and `explain` shows the same reasons.

Rates and connections are no exclusions. They limit the free slots of a link, which the forwarding rule reads.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping

from router.choice.class_view import ClassView
from router.choice.held_exits import HeldExits
from router.decision import Hop, RouteQuery
from router.links.measured_link import MeasuredLink
from router.refusals import Run
from router.value import value


class Exclusion(enum.Enum):
    """Why a message may not use a next hop now. The values are shown to operators."""

    FAILED = "this message failed there a moment ago"
    SENDER_HELD = "it refuses the mail of this sender"
    MAY_BE_SPAM = "the mail of this sender may have been refused as spam"
    SET_ASIDE = "it is set aside, because its canaries do not arrive"
    QUOTA = "its quota has no room for the message"
    UNCONFIRMED = "the other relays must first confirm their use of its quota"
    SITE = "its MX hosts take no more connections from this relay now"
    STAYS_HERE = "mail for MX hosts that throttle this relay, or are not known yet, goes to no other relay"
    LEFT_TO_RIVAL = "it is left to another route, which would otherwise finish last"

    @property
    def is_everywhere(self) -> bool:
        """Whether the exit would not take the message from another relay either."""
        return self in (Exclusion.SENDER_HELD, Exclusion.MAY_BE_SPAM, Exclusion.SET_ASIDE, Exclusion.QUOTA)

    @property
    def is_brief(self) -> bool:
        """Whether the exit counts as merely busy, so that mail waits for it instead of using a dearer tier."""
        return self in (Exclusion.UNCONFIRMED, Exclusion.LEFT_TO_RIVAL)


OF_QUOTAS = frozenset({Exclusion.QUOTA, Exclusion.UNCONFIRMED})


@value
class Eligible:
    """One message at the time `now`, with the next hops of its class and those among them that it may not use."""

    query: RouteQuery
    view: ClassView
    now: float
    excluded: Mapping[Hop, Exclusion]
    futile: tuple[Hop, ...]
    """The exits to which it is of no use to send the message through another relay."""

    def may_wait_for(self, link: MeasuredLink) -> bool:
        """Return True if the message may use a usable link, now or in a moment."""
        return link.usable and (link.hop not in self.excluded or self.excluded[link.hop].is_brief)


def find_eligible(
    query: RouteQuery, view: ClassView, holds: HeldExits, further: Mapping[Hop, Exclusion], now: float
) -> Eligible:
    """Apply the message's own failures, the holds of its sender, the quotas, the canaries and `further`."""
    excluded = dict.fromkeys(query.avoid, Exclusion.FAILED) | dict(further)
    if held := find_sender_holds(query, view, holds, now):
        if any(run.may_be_spam for run in held.values()):  # a backup must not be spoilt by the same mail
            backups = [hop for tier in view.tiers if tier.is_backup for hop in sorted(tier.hops)]
            excluded |= dict.fromkeys((*held, *backups), Exclusion.MAY_BE_SPAM)
        else:
            excluded |= dict.fromkeys(held, Exclusion.SENDER_HELD)
    for link in () if query.peers_only else view.exits:
        if (limiter := link.limiter) is not None and link.usable:
            if limiter.is_closed(query.recipients, now, urgent=query.urgent):
                excluded[link.hop] = Exclusion.QUOTA
            elif not limiter.admits(query.recipients, now, urgent=query.urgent):
                excluded.setdefault(link.hop, Exclusion.UNCONFIRMED)
    for hop in view.set_aside:
        excluded[hop] = Exclusion.SET_ASIDE
    everywhere = [hop for hop, exclusion in excluded.items() if exclusion.is_everywhere]
    return Eligible(query, view, now, excluded, (*query.refused_by, *everywhere))


def is_ordered(query: RouteQuery, view: ClassView, now: float) -> bool:
    """Return True if the hop is not the router's choice, because one may have the message or the class is pinned."""
    return query.prefer is not None or (view.pin is not None and now < view.pin.until)


def find_sender_holds(query: RouteQuery, view: ClassView, holds: HeldExits, now: float) -> dict[Hop, Run]:
    """Return the usable exits that are held for the sender of a message, and are not due to be tested."""
    if query.sender is None or not holds.restricts(query.class_id, now):
        return {}
    if query.peers_only or is_ordered(query, view, now):
        return {}
    usable = [link.hop for link in view.exits if link.usable]
    runs = {hop: holds.find_hold(hop, query.class_id, query.sender) for hop in usable}
    barred = {
        hop: run
        for hop, run in runs.items()
        if run is not None and now < run.pause.until and not holds.refuses(hop, query.class_id)
    }
    return barred if len(barred) < len(usable) else {hop: run for hop, run in barred.items() if run.firm}
