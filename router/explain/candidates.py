"""Describes each link as a candidate for a message: its measurements, its part of the mail, and the verdict on it."""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace

from gossip.linkstate import NodeRecord
from router.choice.load.backlog import Backlogs
from router.choice.next_hop import NextHopChooser
from router.choice.views.context import RoutingContext
from router.choice.views.gate import DEMOTION_REASONS, HANG_REASONS
from router.class_ids import name_route
from router.decision import MX, PEER, CandidateVerdict, Hop, HopState
from router.explain.conditions import Condition
from router.explain.reports import Candidate
from router.explain.verdicts import DecidedCase, judge, leads_to
from router.health.suspensions import DIRECT_CLASSES
from router.links.measured_link import MeasuredLink
from router.sites.sites import Sites

VERDICT_ORDER: Mapping[CandidateVerdict, int] = {
    CandidateVerdict.CHOSEN: 0,
    CandidateVerdict.OUTRANKED: 1,
    CandidateVerdict.NO_SLOT: 2,
    CandidateVerdict.NO_ROOM: 2,
    CandidateVerdict.NO_GAIN: 3,
}
"""The order in which candidates are listed. Those with any other verdict come last."""
WORKING_STATES = frozenset({HopState.UNKNOWN, HopState.UP, HopState.SUSPECT})


@dataclass(frozen=True, slots=True)
class Candidates:
    """Describes the links of one node as candidates for one message."""

    decided: DecidedCase
    chooser: NextHopChooser
    backlogs: Backlogs
    relays: Mapping[str, NodeRecord]
    """What each node has advertised, by node id."""

    def describe(self, links: Iterable[MeasuredLink]) -> list[Candidate]:
        """Return a candidate for each link: the chosen one first, then the allowed ones, then the excluded ones.

        Links to the MX hosts of other domains are left out, because there can be thousands.
        """
        context = self.decided.context
        rank_here = _compute_rank_here(context)
        shares = self._plan_shares()
        shown = [link for link in links if link.hop.kind is not MX or link in context.view.exits]
        return sorted((self._build(link, shares.get(link.hop, 0.0), rank_here) for link in shown), key=_get_order)

    def _plan_shares(self) -> dict[Hop, float]:
        """Return the fraction of the mail that each exit is meant to get, for the routing table.

        An exit gets the `share` that the operator has promised it if its weight would give it less. The other exits
        divide the rest by their weights.
        """
        weights = self._weigh_exits()
        total = sum(weights.values())
        exits = self._select_open(self.decided.context.view.exits)
        promised = {
            link.hop: link.terms.share for link in exits if link.terms.share * total > weights.get(link.hop, 0.0)
        }
        rest = {hop: weight for hop, weight in weights.items() if hop not in promised}
        unpromised = 1 - sum(promised.values())
        return {hop: unpromised * weight / sum(rest.values()) for hop, weight in rest.items()} | promised

    def _weigh_exits(self) -> dict[Hop, float]:
        """Return relative weights of the exits in use, from which their displayed shares of the mail follow.

        Load-balancing weights compare only exits of equal cost. If several costs are in use, recent mail is counted
        instead.
        """
        now = self.decided.context.now
        tiers = self.decided.tiers_in_use
        links = self._select_open(link for tier in tiers for link in tier.exits)
        if len(tiers) > 1:
            return {link.hop: link.count_recently_sent(now) + 1 for link in links}
        return {link.hop: link.compute_balance_weight(now) for link in links}

    def _select_open(self, exits: Iterable[MeasuredLink]) -> list[MeasuredLink]:
        """Return the exits that take ordinary mail: they are usable, have quota, do not hang and are not suspended."""
        usable = [link for link in exits if link.usable and not link.is_quota_spent]
        usable = [
            link for link in usable if not self.decided.context.is_excluded(link.hop, *DEMOTION_REASONS, *HANG_REASONS)
        ]
        return [link for link in usable if link.hop not in self.decided.closed]

    def _build(self, link: MeasuredLink, share: float, rank_here: float | None) -> Candidate:
        """Return the routing table's entry for one link: its measurements, and why it was or was not chosen.

        `share` is the link's planned part of the mail. A rank is a distance from the nearest exit.
        """
        context = self.decided.context
        view = context.view
        now = context.now
        class_id = context.query.class_id
        allowed_count = self.chooser.count_allowed(link, context.query, view, now)
        judgement = judge(self.decided, link, allowed_count)
        is_of_use = link.hop in self.decided.paths or link in view.exits
        relay = None if link.is_exit else self.relays.get(link.hop.name)
        return Candidate(
            hop=link.hop,
            label=link.label,
            verdict=judgement.verdict,
            room=max(0, int(min(allowed_count, link.free_slots(now, context.query.size_bytes)))) if is_of_use else 0,
            backlog_here=self.backlogs.count_stored(class_id),
            backlog_there=0 if link.is_exit else self.backlogs.get_peer_load(link.hop.name, class_id).backlog_count,
            backlog_age_s=relay.load_age_s if relay is not None else None,
            rank_here=rank_here,
            rank_there=_compute_rank_there(context, link),
            availability=link.estimate_availability(now),
            reliability=link.estimate_reliability(now),
            samples=round(link.reliability.count(now).attempts + link.borrowed_attempts),
            length=link.weight(now),
            capacity_mps=_estimate_capacity_mps(link, now),
            capacity_proven=link.capacity.proven(now),
            bytes_per_s=round(link.line.estimate_throughput(now)),
            bandwidth_bytes_per_s=round(link.line.bandwidth) or None,
            full=link.usable and link.is_full(now),
            latency_s=link.latency.typical,
            window=link.breaker.slots(link.window.size, now),
            inflight=link.open_count,
            state=link.breaker.state,
            share=share,
            cost=link.terms.cost,
            reason=judgement.reason,
            usable=link.in_service,
            flow_share=self._compute_flow_share(link),
            tags=relay.info.tags if relay is not None else link.terms.tags,
            tier=next((number for number, tier in enumerate(view.tiers, 1) if leads_to(link, tier)), 0),
            share_min=link.terms.share if link in view.exits else 0.0,
            site="",
            arrival_s=None,
            is_reserve=link.is_reserve,
        )

    def _compute_flow_share(self, link: MeasuredLink) -> float | None:
        """Return the part of the recent mail that a peer or all exits have taken, or None if no peer has taken any."""
        now = self.decided.context.now
        traffic = self.backlogs.read_traffic(self.decided.context.query.class_id)
        if not traffic.forwarded.read(now):
            return None
        if link.is_exit:
            mps = traffic.delivered.read(now)
        else:
            mps = sum(
                credit.accepted.read(now) for (peer, *_), credit in traffic.credits.items() if peer == link.hop.name
            )
        return min(1.0, mps / traffic.leaving_mps(now))


def _estimate_capacity_mps(link: MeasuredLink, now: float) -> float:
    """Return a link's capacity, but no less than it is carrying now.

    The capacity is a mean over many seconds, in which other nodes may have had a larger part of the same host.
    """
    mps = link.capacity_mps(now)
    if not (mps and link.inflight) or link.latency.typical is None:
        return mps
    allowed_mps = link.limiter.rate_mps if link.limiter is not None else math.inf
    return max(mps, min(link.speed.mps, allowed_mps))


def _compute_rank_here(context: RoutingContext) -> float | None:
    """Return this node's distance from an exit, which includes the exit's cost, or None if it reaches none."""
    lengths = [link.weight(context.now) + link.terms.cost for link in context.view.exits if link.usable]
    lengths += [path.length + tier.cost for tier in context.view.tiers for path in tier.list_paths(())]
    return min(lengths, default=None)


def _compute_rank_there(context: RoutingContext, link: MeasuredLink) -> float | None:
    """Return the distance from an exit that remains after a link, plus the link's own distance."""
    rank = 0.0 if link.is_exit else context.view.compute_ranks().get(link.hop.name)
    return None if rank is None else rank + link.distance


def _get_order(candidate: Candidate) -> tuple[object, ...]:
    """Return the sort key: by verdict, then exits before peers, then by cost, then larger shares first."""
    return (
        VERDICT_ORDER.get(candidate.verdict, len(VERDICT_ORDER)),
        candidate.hop.kind is PEER,
        candidate.cost,
        -candidate.share,
        -candidate.room,
        candidate.hop.id,
    )


def add_condition(candidate: Candidate, condition: Condition, class_id: str, now: float) -> Candidate:
    """Return a routing table entry with the hop's health (`condition`) as its state, and the cause in its reason.

    An exit that refuses mail may still be chosen, to test it. Its reply then replaces the reason of the verdict.
    """
    reason = candidate.reason
    if condition.fault is not None and condition.fault.streak is not None:
        lasted_s = now - condition.fault.streak.since
        seen_in = condition.fault.fault_id.class_id
        if seen_in in (class_id, DIRECT_CLASSES):
            mail = f"mail of route {name_route(class_id)}"
        else:
            mail = f"mail (seen on route {name_route(seen_in)})"
        reason = f"refuses {mail} for {lasted_s:.0f} s: {condition.reason}"
    elif condition.state is HopState.HANGING and candidate.verdict is not CandidateVerdict.EDGE_DOWN:
        reason = f"{reason}; {condition.reason}"
    elif condition.state is HopState.REFUSING and candidate.state in WORKING_STATES:
        reason = f"defers all mail: {condition.reason}"
    elif condition.state in (HopState.DOWN, HopState.DRAINING) and candidate.verdict is CandidateVerdict.REFUSING:
        reason = f"{condition.reason}; also, {reason}"
    return replace(candidate, state=condition.state, reason=reason)


def add_site(candidate: Candidate, sites: Sites, now: float) -> Candidate:
    """Add to a routing table entry its site (the domain's group of MX hosts), and why that takes no mail now."""
    domain = sites.get(candidate.hop)
    if domain is None:
        return candidate
    site = domain.site
    candidate = replace(candidate, site=site.name)
    if sites.is_blocked(candidate.hop, now):
        return replace(candidate, room=0)
    if candidate.verdict is CandidateVerdict.NO_SLOT and not sites.has_slot(site, now):
        used_up = "all connections of mx.total_connections_max" if site.has_slot(now) else "all connections to it"
        cause = site.limiter.explain(now) or f"{used_up} are in use"
        reason = f"the site {site.name} has to wait: {cause}"
        return replace(candidate, reason=reason, room=0)
    return candidate
