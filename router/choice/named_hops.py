"""Chooses among the hops that somebody else has named: a `route` sink, a transport table, or an operator's move.

The named hops take the place of the exits of the message's class, so the gate judges them as it judges any route. The
message takes the first one that is not excluded. It never takes a hop that was not named, nor a path through other
nodes, whose sinks may answer differently.
"""

from __future__ import annotations

from collections.abc import Mapping

from router.choice import gate, obstacles
from router.choice.context import Choice, RoutingContext, Selected
from router.choice.demotion import list_expired_demotions
from router.choice.exclusions import Exclusion
from router.decision import MX, Rule
from router.links.measured_link import MeasuredLink
from router.settings import BACKUP_COST
from router.waiting import NoHop, Obstacle, WaitReason

SOONEST_FIRST = (WaitReason.NO_SLOT, WaitReason.OVER_RATE, WaitReason.BACKING_OFF, WaitReason.EXITS_REFUSE)
"""A message waits for the hop that it can try soonest. Hops with any other reason come last, in their own order."""


def choose_named(context: RoutingContext) -> Choice:
    """Choose the first available hop of those that a sink or an operator has named, or say why the message waits.

    The message waits a few seconds for a hop that opens soon, and does not overflow from a busy hop to a backup host.
    """
    exclusions: dict[MeasuredLink, Exclusion] = {}
    for link in context.view.named:
        is_earlier_hop_busy = any(exclusion.reason.is_busy for exclusion in exclusions.values())
        if is_earlier_hop_busy and link.terms.cost >= BACKUP_COST:
            continue
        exclusion = gate.check(context, link)
        if exclusion is None:
            return Selected(link, Rule.NAMED)
        exclusions[link] = exclusion
        if link.hop.kind is MX and link.is_insecure:  # the next hop would evade the domain's TLS policy
            break
        if _opens_soon(link, exclusion, context.now) and not context.query.overdue:
            break
    if waived := list_expired_demotions(context):
        return choose_named(context.copy_without(*waived))
    return _explain_wait(context, exclusions)


def _opens_soon(link: MeasuredLink, exclusion: Exclusion, now: float) -> bool:
    """Return True if a hop works and has connections to spare, but this node has not begun to use them yet."""
    if exclusion.reason is gate.STANDBY:
        return True
    return exclusion.reason is gate.NO_SLOT and link.is_moving(now) and link.inflight < link.window.size_max


def _explain_wait(context: RoutingContext, exclusions: Mapping[MeasuredLink, Exclusion]) -> NoHop:
    answers = [_describe(context, link, exclusion) for link, exclusion in exclusions.items()]
    soonest = (answer for reason in SOONEST_FIRST for answer in answers if answer.reason is reason)
    return next(soonest, answers[0])


def _describe(context: RoutingContext, link: MeasuredLink, exclusion: Exclusion) -> NoHop:
    """Return why a message waits for a hop from which it is excluded: a suspension, a limit or another reason."""
    if exclusion.streak is not None:
        return obstacles.wait_for_suspensions({link.hop: exclusion.streak})
    if link.limiter is not None and exclusion.reason in (*gate.QUOTA_REASONS, gate.OVER_RATE):
        is_brief = link.limiter.is_worth_waiting(context.query.demand, context.now)
        return NoHop(Obstacle.OVER_RATE if is_brief else Obstacle.OVER_QUOTA, link.hop.id)
    return NoHop(exclusion.reason.obstacle, link.hop.id)
