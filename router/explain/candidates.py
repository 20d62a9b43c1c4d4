"""Explains a routing decision by giving each link's scores and the reason why it was or was not chosen.

Links to the MX hosts of other domains are left out: there can be thousands, and none of them is a candidate.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from gossip.linkstate import NodeRecord
from router.choice.backlog import Backlogs
from router.choice.class_view import ClassView
from router.choice.eligible import Exclusion
from router.choice.flow import NO_FLOW
from router.choice.forwarding import ForwardingRule
from router.choice.tier import Tier, Way
from router.decision import Candidate, CandidateVerdict, Hop, HopKind, HopState, Pin, RouteQuery, Rule
from router.links.breaker import CLOSED
from router.links.measured_link import MeasuredLink
from router.settings import BACKUP_COST


@dataclass(frozen=True, slots=True)
class Case:
    """A message, the next hop that was chosen for it, and the circumstances that are needed to explain the choice."""

    query: RouteQuery
    view: ClassView
    excluded: Mapping[Hop, Exclusion]
    now: float
    forwarding: ForwardingRule
    in_use: Sequence[Tier]
    """The tiers that get mail now."""
    no_transit: frozenset[str]
    chosen: MeasuredLink | None
    rule: str
    ways: Mapping[Hop, Way]
    """The ways that the message may take, by their first hops."""
    pin: Pin | None
    """The operator's order to send all mail of the class to one hop, if one is in force."""
    relays: Mapping[str, NodeRecord]


def explain_candidates(case: Case, links: Iterable[MeasuredLink], backlogs: Backlogs) -> tuple[Candidate, ...]:
    """Describe every link as a candidate: the chosen one first, then the allowed ones, then the excluded ones."""
    view, now = case.view, case.now
    own = [link.weight(now) + link.cost for link in view.exits if link.open]
    here = min([*own, *(way.length + it.cost for it in view.tiers for way in it.find_ways(()))], default=None)
    shares = _plan_shares(case)
    found = [
        _build(case, link, backlogs, shares.get(link.hop, 0.0), here)
        for link in links
        if link.hop.kind is not HopKind.MX or link in view.exits
    ]
    return tuple(sorted(found, key=_order))


def _plan_shares(case: Case) -> dict[Hop, float]:
    """Return the part of the mail that each exit is meant to get: by its weight, but at least what it is promised."""
    view, now = case.view, case.now
    links = [link for tier in case.in_use for link in tier.exits if link.open]
    overflows = len(case.in_use) > 1  # the weights divide mail only within a tier
    weights = {it.hop: it.faded_sent(now) + 1 if overflows else it.plan_weight(now) for it in links}
    promised = {
        it.hop: it.share for it in view.exits if it.open and it.share * sum(weights.values()) > weights.get(it.hop, 0.0)
    }
    rest = {hop: weight for hop, weight in weights.items() if hop not in promised}
    return {hop: (1 - sum(promised.values())) * weight / sum(rest.values()) for hop, weight in rest.items()} | promised


def _build(case: Case, link: MeasuredLink, backlogs: Backlogs, share: float, rank_here: float | None) -> Candidate:
    class_id, now, name = case.query.class_id, case.now, link.hop.name
    rank = 0.0 if link.exit else case.view.find_ranks().get(name)
    room = case.forwarding.count_room(link, case.query, case.view, now)
    verdict, reason = _judge(case, link, rank, room)
    relay = None if link.exit else case.relays.get(name)
    is_way = link.hop in case.ways or link in case.view.exits
    return Candidate(
        hop=link.hop,
        label=link.label,
        verdict=verdict,
        room=max(0, int(min(room, link.free_slots(now)))) if is_way else 0,
        backlog_here=backlogs.here(class_id),
        backlog_there=0 if link.exit else backlogs.there(name, class_id).backlog_count,
        backlog_age_s=relay.load_age_s if relay is not None else None,
        rank_here=rank_here,
        rank_there=None if rank is None else rank + link.distance,
        availability=link.availability.at(now),
        reliability=link.reliability.value,
        capacity_mps=link.capacity_mps(now),
        capacity_proven=link.capacity.proven(now),
        latency_s=link.latency.typical,
        window=link.breaker.slots(link.window.size, now),
        inflight=link.open_count,
        state=link.breaker.state,
        share=share,
        cost=link.cost,
        reason=reason,
        usable=link.usable,
        flow_share=_find_flow_share(backlogs, class_id, link, now),
        tags=relay.info.tags if relay is not None else link.terms.tags,
        tier=next((at for at, tier in enumerate(case.view.tiers, 1) if _leads_to(link, tier)), 0),
        share_min=link.share if link in case.view.exits else 0.0,
    )


def _leads_to(link: MeasuredLink, tier: Tier) -> bool:
    return link in tier.exits or any(way.link is link for way in tier.find_ways(()))


def _find_flow_share(backlogs: Backlogs, class_id: str, link: MeasuredLink, now: float) -> float | None:
    flow = backlogs.flows.get(class_id, NO_FLOW)
    if not flow.onward.read(now):
        return None
    offers = [offer for (node_id, _), offer in flow.offers.items() if node_id == link.hop.name]
    mps = flow.delivered.read(now) if link.exit else sum(offer.accepted.read(now) for offer in offers)
    return min(1.0, mps / flow.leaving_mps(now))


def _judge(case: Case, link: MeasuredLink, rank: float | None, room: float) -> tuple[CandidateVerdict, str]:
    """Return the verdict on a link and its reason. Reasons are checked in the order of the forwarding rule."""
    if link is case.chosen:
        return CandidateVerdict.CHOSEN, case.rule
    if case.pin is not None and link.hop != case.pin.hop:
        left_s = case.pin.until - case.now
        return CandidateVerdict.PINNED_ELSEWHERE, f"the class is pinned to {case.pin.hop.id} for {left_s:.0f} s more"
    return _judge_link(case, link) or _judge_peer(case, link, rank) or _judge_moment(case, link, room)


def _judge_link(case: Case, link: MeasuredLink) -> tuple[CandidateVerdict, str] | None:
    """Return the verdict and reason if a link cannot take any mail of the class, as when it is down; otherwise None."""
    breaker = link.breaker
    if (refusal := case.view.refused.get(link.hop)) is not None:
        return CandidateVerdict.POLICY, str(refusal)
    if (exclusion := case.excluded.get(link.hop)) is Exclusion.SET_ASIDE:
        return CandidateVerdict.REFUSING, exclusion.value
    if (reply := case.view.refusing.get(link.hop)) is not None:
        return CandidateVerdict.REFUSING, f"refuses mail of class {case.query.class_id}: {reply}"
    if link.exit and link not in (*case.view.exits, *case.view.fallbacks):
        return CandidateVerdict.POLICY, f"the route {case.query.class_id} does not use it"
    if breaker.state is HopState.DRAINING:
        return CandidateVerdict.DRAINING, f"it is being drained: {breaker.reason}"
    if breaker.state in CLOSED:
        wait_s = max(0.0, (breaker.retry_at or case.now) - case.now)
        what = "refuses sessions" if breaker.state is HopState.REFUSING else str(breaker.state)
        return (
            CandidateVerdict.EDGE_DOWN,
            f"{what} for {case.now - breaker.closed_since:.1f} s ({breaker.reason}), next trial in {wait_s:.1f} s",
        )
    return None


def _judge_peer(case: Case, link: MeasuredLink, rank: float | None) -> tuple[CandidateVerdict, str] | None:
    if link.exit:
        return None
    if link.hop.name in case.query.trace and link.hop not in case.ways:
        return CandidateVerdict.IN_TRACE, "the message was there already"
    if link.hop.name in case.no_transit:
        return CandidateVerdict.NO_TRANSIT, "it takes no mail from other relays (policy, draining or overloaded)"
    if not link.headroom_permille:
        return CandidateVerdict.NO_TRANSIT, "it accepts no more: its disk, its queue or its memory is full"
    if rank is None:
        return CandidateVerdict.NO_PATH, "it reaches no exit of the class without this node"
    if len(case.query.trace) >= case.forwarding.hops_max:
        return CandidateVerdict.POLICY, f"the message made all {case.forwarding.hops_max} transfers that it may"
    return None


def _judge_moment(case: Case, link: MeasuredLink, room: float) -> tuple[CandidateVerdict, str]:
    """Return the verdict and the reason for a link that may carry the message's class, but was not chosen this time.

    Such reasons are temporary: no free slot, a recent failure, or a better hop.
    """
    if link.exit and case.query.peers_only:
        return CandidateVerdict.NOT_DUE, "the next attempt is not due, and no other relay can take it now"
    exclusion = case.excluded.get(link.hop)
    if exclusion is Exclusion.FAILED:
        return CandidateVerdict.BACKING_OFF, exclusion.value
    if exclusion in (Exclusion.SENDER_HELD, Exclusion.MAY_BE_SPAM):
        return CandidateVerdict.REFUSING, exclusion.value
    if link.awaits_probe:
        return CandidateVerdict.NO_SLOT, f"on trial, a probe goes first ({link.breaker.reason})"
    if link.limiter is not None and (reason := link.limiter.explain(case.now)):
        return CandidateVerdict.NO_SLOT, reason
    if exclusion is Exclusion.LEFT_TO_RIVAL:
        return CandidateVerdict.OUTRANKED, exclusion.value
    if exclusion is not None:
        return CandidateVerdict.NO_SLOT if link.exit else CandidateVerdict.NO_GAIN, exclusion.value
    if link.free_slots(case.now) <= 0:
        return CandidateVerdict.NO_SLOT, f"it is busy with {link.open_count} messages, the most that it gets at once"
    if link.exit and room <= 0:
        return CandidateVerdict.NO_ROOM, f"it has {link.inflight} messages, as many as it can finish soon"
    if not link.exit and link.hop not in case.ways:
        if any(_leads_to(link, tier) for tier in case.view.tiers if tier not in case.in_use):
            return CandidateVerdict.NO_GAIN, "it leads to a dearer tier, which is not needed now"
        return CandidateVerdict.NO_GAIN, "it brings the mail no nearer to an exit"
    if room <= 0:
        exits = ", ".join(sorted(hop.id for hop in case.ways[link.hop].exits))
        return CandidateVerdict.NO_ROOM, f"it has as much mail as it can soon pass on to {exits}"
    if not link.exit and case.chosen is None:
        return CandidateVerdict.NO_GAIN, "the mail leaves sooner if it waits for an exit of this node"
    return CandidateVerdict.OUTRANKED, _outranked_by(case, link)


def _outranked_by(case: Case, link: MeasuredLink) -> str:
    """Explain why a link that could have taken the message lost against the chosen one."""
    if case.chosen is not None and case.chosen.hop == case.query.prefer:
        return "another hop may have the message already"
    if link in case.view.fallbacks:
        return "it takes mail only if the MX hosts refuse this relay's address or cannot be reached"
    if case.rule == Rule.PROMISED:
        return "another host has had less than its promised share"
    if link.exit and not any(link in tier.exits for tier in case.in_use):
        is_backup = link.cost >= BACKUP_COST
        return "it is a backup, and something cheaper is open" if is_backup else "a cheaper tier takes the mail in time"
    if link.exit and link not in case.in_use[0].exits and case.rule != Rule.OVERFLOW:
        return "it takes only what the cheaper tiers cannot send in time"
    if case.chosen is None or case.chosen.exit:
        return "another exit is next in turn" if link.exit else "an exit comes first"
    return "the path through another relay is shorter, or less mail waits there"


def _order(candidate: Candidate) -> tuple[object, ...]:
    """Return the sort key: by verdict, then exits before peers, then by cost, then larger shares first."""
    rank = {
        CandidateVerdict.CHOSEN: 0,
        CandidateVerdict.OUTRANKED: 1,
        CandidateVerdict.NO_SLOT: 2,
        CandidateVerdict.NO_ROOM: 2,
        CandidateVerdict.NO_GAIN: 3,
    }
    return (
        rank.get(candidate.verdict, 4),
        candidate.hop.kind is HopKind.PEER,
        candidate.cost,
        -candidate.share,
        -candidate.room,
        candidate.hop.id,
    )
