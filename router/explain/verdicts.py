"""Says why each link was or was not chosen for a message, in words for operators."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from router.choice.views import exit_paths, gate
from router.choice.views.context import RoutingContext
from router.choice.views.tier import Tier
from router.decision import CandidateVerdict, Hop, Pin, Rule
from router.links.measured_link import MeasuredLink
from router.links.scores import POOR_TRUST
from router.settings import BACKUP_COST


class Judgement(NamedTuple):
    """The verdict on a link, with its reason in words."""

    verdict: CandidateVerdict
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class DecidedCase:
    """The case of a message, its outcome, and the circumstances that are needed to explain it."""

    context: RoutingContext
    fallback_context: RoutingContext
    """The case among the fallback hosts of direct delivery; `context` itself if there are none."""
    chosen: MeasuredLink | None
    rule: Rule | None
    """The rule that has chosen the link, or None if the message waits."""
    pin: Pin | None
    """The operator's order to send all mail of the class to one hop, if one is in force."""
    tiers_in_use: Sequence[Tier]
    closed: frozenset[Hop]
    """The exits that take no mail from this node, even if one of them is chosen."""
    closed_remote: frozenset[Hop]
    """The hosts that only other nodes use, and that take no mail there."""
    paths: Mapping[Hop, set[Hop]]
    """The exits that the message may reach through each peer."""
    no_transit: frozenset[str]
    """The nodes that take no mail from their peers."""
    hops_max: int


def judge(decided: DecidedCase, link: MeasuredLink, allowed: float) -> Judgement:
    """Return why a link was or was not chosen for a message, for operators. Lasting reasons come before brief ones.

    `allowed` is the number of further messages that flow control lets the link take.
    """
    if link is decided.chosen:
        return Judgement(CandidateVerdict.CHOSEN, _explain_chosen(decided, link))
    return (
        _judge_by_pin(decided, link)
        or _judge_by_route(decided.context, link)
        or _judge_transit(decided, link)
        or _ask_gate(decided.fallback_context if link in decided.context.view.fallbacks else decided.context, link)
        or _judge_by_load(decided, link, allowed)
        or Judgement(CandidateVerdict.OUTRANKED, _explain_outranked(decided, link))
    )


def _explain_chosen(decided: DecidedCase, link: MeasuredLink) -> str:
    if not decided.tiers_in_use and not link.is_exit and decided.pin is None:
        if decided.closed:
            return "it can test a host that takes no mail now"
        if decided.closed_remote:
            return "it leads to a host that takes no mail now"
    if decided.context.view.uses_reserves:
        return "no other path works, so the mail takes a reserve"
    return str(decided.rule)


def leads_to(link: MeasuredLink, tier: Tier) -> bool:
    """Return True if a link is an exit of a tier, or begins a path to one."""
    return link.hop in tier.hops or any(path.link is link for path in tier.list_paths(()))


# -- reasons that hold for all mail of the class -----------------------------------------------------------------------


def _judge_by_pin(decided: DecidedCase, link: MeasuredLink) -> Judgement | None:
    """Return why a link was not chosen if an operator has pinned the class to another hop; otherwise None."""
    pin = decided.pin
    if pin is None or link.hop == pin.hop:
        return None
    left_s = pin.until - decided.context.now
    return Judgement(CandidateVerdict.PINNED_ELSEWHERE, f"the route is pinned to {pin.hop.id} for {left_s:.0f} s more")


def _judge_by_route(context: RoutingContext, link: MeasuredLink) -> Judgement | None:
    """Return a judgement if a link leads to a hop that is not wanted for the message."""
    destination = context.view.destination
    if link.is_exit and link.hop.id not in (*destination.exits, *destination.fallbacks):
        by_sink = ", but a route sink names it for some mail" if link.is_named else ""
        return Judgement(CandidateVerdict.POLICY, f"the route {destination.served_as} does not use it{by_sink}")
    return None


def _judge_transit(decided: DecidedCase, link: MeasuredLink) -> Judgement | None:
    """Return why a message cannot pass through a peer that its class may use. Otherwise return None."""
    if link.is_exit or not link.in_service or link.hop in decided.context.view.exclusions:
        return None
    node_id = link.hop.name
    trace = decided.context.query.trace
    if node_id in trace and link.hop not in decided.paths:
        return Judgement(CandidateVerdict.IN_TRACE, "the message was there already")
    if node_id in decided.no_transit:
        return Judgement(
            CandidateVerdict.NO_TRANSIT, "it takes no mail from other nodes (policy, draining or overloaded)"
        )
    if node_id not in decided.context.view.compute_ranks():
        return Judgement(CandidateVerdict.NO_PATH, "it reaches no host of the route without this node")
    if len(trace) >= decided.hops_max:
        return Judgement(CandidateVerdict.POLICY, f"the message made all {decided.hops_max} transfers that it may")
    return None


# -- reasons that hold for this message at this moment -----------------------------------------------------------------


def _ask_gate(context: RoutingContext, link: MeasuredLink) -> Judgement | None:
    """Return, in words for operators, why a message may not use a link now, or None if it may.

    If a rate or quota may be the cause, the limiter's more exact explanation is preferred.
    """
    exclusion = gate.check(context, link)
    if exclusion is None:
        return None
    may_be_limited = exclusion.reason.is_busy or exclusion.reason in gate.QUOTA_REASONS
    if may_be_limited and link.limiter is not None and (limit := link.limiter.explain(context.now)):
        return Judgement(CandidateVerdict.NO_SLOT, limit)
    words = str(exclusion)
    if exclusion.until is not None:
        words += f", next trial in {max(0.0, exclusion.until - context.now):.1f} s"
    return Judgement(exclusion.reason.verdict, words)


def _judge_by_load(decided: DecidedCase, link: MeasuredLink, allowed: float) -> Judgement | None:
    """Return why a link is too busy for the message or of no use to it, or None if it could have taken the message.

    `allowed` is the number of further messages that flow control lets the link take.
    """
    if not link.is_exit:
        return _judge_path(decided, link, allowed)
    if allowed <= 0:
        return Judgement(CandidateVerdict.NO_ROOM, f"it has {link.inflight} messages, as many as it can finish soon")
    return None


def _judge_path(decided: DecidedCase, link: MeasuredLink, allowed: float) -> Judgement | None:
    """Return why a peer with a free slot was not chosen, or None if it has merely lost to a better hop.

    `decided.paths` has the peers that the message could use, each with the exits behind it. `allowed` is the number of
    further messages that flow control lets this node send to the peer.
    """
    if link.is_reserve and not decided.context.view.uses_reserves:
        return Judgement(CandidateVerdict.RESERVE, "the link is a reserve, and another path works")
    if link.hop not in decided.paths:
        paths = [path for path in exit_paths.list_paths(decided.context) if path.link is link]
        # A path is futile if its exit would not take the message from any node. Its `exclusions` say why.
        if paths and all(path.is_excluded_everywhere for path in paths):
            first_obstacle = paths[0].exclusions[0]
            return Judgement(first_obstacle.reason.verdict, f"it leads to {paths[0].exit.id}, but {first_obstacle}")
        if paths and all(path.exit in decided.closed for path in paths):
            return Judgement(CandidateVerdict.NO_GAIN, f"it leads to {paths[0].exit.id}, which takes no mail now")
        if any(leads_to(link, tier) for tier in decided.context.view.tiers if tier not in decided.tiers_in_use):
            return Judgement(CandidateVerdict.NO_GAIN, "it leads to a more expensive tier, which is not needed now")
        return Judgement(CandidateVerdict.NO_GAIN, "it brings the mail no nearer to a host of the route")
    if allowed <= 0:
        exits = ", ".join(sorted(hop.id for hop in decided.paths[link.hop]))
        return Judgement(CandidateVerdict.NO_ROOM, f"it has as much mail as it can soon pass on to {exits}")
    if decided.chosen is None:
        return Judgement(CandidateVerdict.NO_GAIN, "the mail leaves sooner if this node sends it itself")
    return None


def _explain_outranked(decided: DecidedCase, link: MeasuredLink) -> str:
    """Return why a link that could have taken the message has lost against the chosen one."""
    chosen = decided.chosen
    if decided.context.query.in_doubt_hop is not None:
        return "another hop may have the message already"
    if link in decided.context.view.named:
        return "another named hop comes first"
    if link in decided.context.view.fallbacks:
        return "it takes mail only if the MX hosts refuse this node's address or cannot be reached"
    if decided.rule is Rule.PROMISED:
        return "another host has had less than its promised share"
    if decided.rule is Rule.TRIAL:
        return "the next message tests another host, which has failed before"
    if link.is_exit and (reason := _explain_by_tier(decided, link) or _explain_by_scores(decided, link)):
        return reason
    if chosen is None or chosen.is_exit:
        return "another smart host is next in turn" if link.is_exit else "this node can send it itself"
    return "the path through another node is shorter, or less mail waits there"


def _explain_by_scores(decided: DecidedCase, link: MeasuredLink) -> str:
    """Name the lower score of an exit that is trusted much less than the chosen hop, or return an empty string."""
    now = decided.context.now
    if decided.chosen is None or link.compute_trust(now) >= POOR_TRUST * decided.chosen.compute_trust(now):
        return ""
    availability = link.estimate_availability(now)
    reliability = link.estimate_reliability(now)
    if availability < reliability:
        return f"its availability is only {availability:.0%}"
    source = ", with the reports of other nodes" if reliability < link.reliability.estimate(now) else ""
    return f"its reliability is only {reliability:.0%}{source}"


def _explain_by_tier(decided: DecidedCase, link: MeasuredLink) -> str:
    """Return why an exit's tier has not got the message, or an empty string if the tier is not the cause."""
    if not any(link in tier.exits for tier in decided.tiers_in_use):
        is_backup = link.terms.cost >= BACKUP_COST
        return "it is a backup, and something cheaper is open" if is_backup else "a cheaper tier takes the mail in time"
    if link not in decided.tiers_in_use[0].exits and decided.rule is not Rule.OVERFLOW:
        return "it takes only what the cheaper tiers cannot send in time"
    return ""
