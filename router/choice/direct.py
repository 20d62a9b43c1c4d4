"""Chooses the next hop of mail that is delivered directly to MX hosts, where that differs from the forwarding rule.

    the MX hosts                             the mail
    have not been looked up yet              waits for the look-up
    have no connection to spare              waits for its domain's turn, unless a peer has far less of such mail
    throttle this relay                      waits for its turn, and goes to no other relay
    refuse this relay's address              goes to a fallback host of the route, else to the partner relay, or waits
    cannot be reached                        goes to a fallback host of the route, else as the forwarding rule says
    fail the domain's TLS policy             goes as the forwarding rule says, and never to a fallback host

A relay's *partner* is the next relay, in the order of node ids, that delivers directly from another address. Mail goes
to a partner only once. Trying one address after another is what spammers do, and would get all addresses blocked.
This module does no I/O.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise

from gossip.linkstate import NodeInfo, NodeRecord
from router.choice.class_view import ClassView
from router.choice.class_views import ClassViews
from router.choice.eligible import Eligible, Exclusion, is_ordered
from router.choice.forwarding import Choice, ForwardingRule
from router.decision import MX, Candidate, CandidateVerdict, Hop, RouteQuery, Rule
from router.links.measured_link import MeasuredLink
from router.planning.topology import refuses_transit
from router.policy import RoutePolicy
from router.sites.sites import Domain, Sites
from router.waiting import ADDRESS_BLOCKED, NO_SLOT, Obstacle, WaitReason

LOOKING_UP = Obstacle("hold: its MX hosts are being looked up", WaitReason.LOOKING_UP)
SITE_BUSY = Obstacle("hold: its turn for a connection to the MX hosts has not come", WaitReason.SITE_BUSY)
SITE_THROTTLED = Obstacle("hold: its MX hosts throttle this relay", WaitReason.SITE_THROTTLED)
SITE_CLOSED = Obstacle("hold: its MX hosts have throttled this relay for more than an hour")


class DirectRule:
    """Applies the limits of sites (shared MX hosts) to the choice of a next hop, and finds a way around blocks."""

    def __init__(self, node_id: str, sites: Sites, views: ClassViews, forwarding: ForwardingRule) -> None:
        self._node_id, self._sites, self._views, self._forwarding = node_id, sites, views, forwarding

    def exclude(
        self, query: RouteQuery, view: ClassView, link: MeasuredLink, now: float, *, waits: bool
    ) -> dict[Hop, Exclusion]:
        """Return the hops that a message may not use because of the site of its MX hosts, to which `link` leads.

        With `waits`, there is a real message, so its domain is looked up.
        """
        domain = self._sites.find(link.hop, now) if waits else self._sites.get(link.hop)
        if not link.usable or link.hop in query.avoid or (domain is None and not waits):
            return {}
        excluded: dict[Hop, Exclusion] = {}
        may_move = is_ordered(query, view, now) or self._forwarding.draining
        if (domain is None or _is_throttled(link, domain)) and not may_move:
            excluded = {it.hop: Exclusion.STAYS_HERE for it in view.neighbours}
        if domain is None or not self._sites.has_slot(domain.site, now):
            excluded[link.hop] = Exclusion.SITE
        return excluded

    def blame_site(self, case: Eligible, link: MeasuredLink, obstacle: Obstacle, *, waits: bool) -> Obstacle:
        """Return why a message waits that its site has no connection for. With `waits`, its domain is put in line."""
        if is_ordered(case.query, case.view, case.now) and obstacle.reason is not WaitReason.BACKING_OFF:
            return obstacle
        domain = self._sites.get(link.hop)
        if domain is None:
            return LOOKING_UP
        if waits:
            self._sites.line_up(link.hop, domain.site, urgent=case.query.urgent)
        if not domain.site.limiter.is_worth_waiting(1, case.now):
            return SITE_CLOSED
        return SITE_THROTTLED if _is_throttled(link, domain) else SITE_BUSY

    def has_way_around(self, query: RouteQuery, view: ClassView, now: float) -> bool:
        """Return True if a fallback host or the partner relay can take a message that the MX hosts have refused."""
        return bool(_find_fallbacks(query, view, now)) or self._find_partner_link(query, view) is not None

    def choose_way_around(self, query: RouteQuery, view: ClassView, link: MeasuredLink, now: float) -> Choice | None:
        """Return the choice for a message whose MX hosts block this relay or cannot be reached; otherwise None."""
        blocked = link.hop in query.refused_by or self._sites.is_blocked(link.hop, now)
        if not (blocked or view.fallbacks) or is_ordered(query, view, now):
            return None
        fallbacks = _find_fallbacks(query, view, now)
        if fallbacks and (blocked or _is_unreachable(query, link, self._sites.get(link.hop), now)):
            free = [it for it in fallbacks if _has_room(it, query, now)]
            return (min(free, key=lambda it: (it.cost, it.offer(now))), Rule.TO_FALLBACK) if free else (None, NO_SLOT)
        if not blocked or self._forwarding.draining:
            return None
        if (partner := self._find_partner_link(query, view)) is None:
            return None, ADDRESS_BLOCKED
        return (partner, Rule.TO_PARTNER) if partner.free_slots(now) > 0 else (None, NO_SLOT)

    def _find_partner_link(self, query: RouteQuery, view: ClassView) -> MeasuredLink | None:
        """Return the link to this relay's partner, or None if it is of no use or the message was moved before."""
        if not self._sites.policy.move_when_blocked or len(query.trace) >= self._forwarding.hops_max:
            return None
        nodes, policy = self._views.snapshot.nodes, view.wanted.policy
        if any(find_partner(one, nodes, policy) == other for one, other in pairwise((*query.trace, self._node_id))):
            return None
        partner = find_partner(self._node_id, nodes, policy)
        link = next((it for it in view.neighbours if it.hop.name == partner and it.open), None)
        reaches = Hop.parse(view.wanted.exits[0]) in view.beyond.get(partner, ())
        return link if link is not None and reaches and link.hop not in query.avoid else None

    def describe(self, candidate: Candidate, now: float) -> Candidate:
        """Return a candidate with the name of its site, and with the site's reason if it can take no mail now."""
        domain = self._sites.get(candidate.hop)
        if domain is None:
            return candidate
        site = domain.site
        candidate = replace(candidate, site=site.name)
        if self._sites.is_blocked(candidate.hop, now) and site.refusal is not None:
            reason = f"the site {site.name} refuses this relay's address: {site.refusal.reply}"
            return replace(candidate, verdict=CandidateVerdict.REFUSING, reason=reason, room=0)
        if candidate.usable and not self._sites.has_slot(site, now):
            most = "all connections to it" if not site.has_slot(now) else "all connections of mx.total_connections_max"
            reason = f"the site {site.name} has to wait: {site.limiter.explain(now) or f'{most} are in use'}"
            return replace(candidate, verdict=CandidateVerdict.NO_SLOT, reason=reason, room=0)
        return candidate


def find_mx_link(view: ClassView) -> MeasuredLink | None:
    """Return this relay's link to the MX hosts of a class, or None if it does not deliver the class directly."""
    return view.exits[0] if view.exits and view.exits[0].hop.kind is MX else None


def find_partner(node_id: str, nodes: Sequence[NodeRecord], policy: RoutePolicy) -> str:
    """Return the id of the relay that takes the mail which MX hosts refuse from `node_id`, or an empty string."""
    own = next((node.info for node in nodes if node.node_id == node_id and node.info.direct_mx), None)
    if own is None:
        return ""
    others = [
        node.node_id
        for node in nodes
        if node.info.direct_mx
        and not (node.info.left or refuses_transit(node.info) or policy.refuse_relay(node.info.tags))
        and _find_sources(node.info).isdisjoint(_find_sources(own))
    ]
    return min(others, key=lambda other: (other < node_id, other), default="")


def _find_sources(info: NodeInfo) -> set[str]:
    """Return what tells a relay's outgoing addresses from those of others: `mx.source`, or else its machine."""
    return set(info.mx_sources) or {info.mesh_address.rpartition(":")[0]}


def _find_fallbacks(query: RouteQuery, view: ClassView, now: float) -> list[MeasuredLink]:
    """Return the fallback hosts that can take a message, now or when they have a free connection."""
    return [
        link
        for link in view.fallbacks
        if link.open
        and link.hop not in query.avoid
        and not 0 < link.terms.size_bytes_max < query.size_bytes
        and not (link.limiter is not None and link.limiter.is_closed(query.recipients, now, urgent=query.urgent))
    ]


def _has_room(link: MeasuredLink, query: RouteQuery, now: float) -> bool:
    within_quota = link.limiter is None or link.limiter.admits(query.recipients, now, urgent=query.urgent)
    return within_quota and link.offer(now) < math.inf


def _is_throttled(link: MeasuredLink, domain: Domain) -> bool:
    """Return True if the MX hosts have asked this relay to slow down, for the whole site or for this domain."""
    limiters = (domain.site.limiter, link.limiter)
    return any(limiter is not None and (limiter.rate.active or limiter.connections.most) for limiter in limiters)


def _is_unreachable(query: RouteQuery, link: MeasuredLink, domain: Domain | None, now: float) -> bool:
    """Return True if a domain's MX hosts are down or have just failed, for another reason than its TLS policy."""
    if domain is None or link.is_insecure:
        return False
    failing = (
        domain.site.is_failing and domain.site.limiter.rate.paused_at is not None and not domain.site.has_slot(now)
    )
    return failing or not link.usable or link.hop in query.avoid
