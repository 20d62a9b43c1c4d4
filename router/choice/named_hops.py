"""Chooses among the hops that somebody else has named: a `route` sink, a transport table, or an operator's move.

The named hops take the place of the exits of the message's class, so the gate judges them as it judges any route. The
message takes the first one that is not excluded. For each exit, this node's link and the paths through other nodes
compete as they do in a tier. `router.binding` says which nodes count, and keeps them to the same exits.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from router.choice import obstacles
from router.choice.demotion import list_expired_demotions
from router.choice.load import narrow_lines
from router.choice.peers import PeerChooser
from router.choice.views import exit_paths, gate
from router.choice.views.context import Choice, RoutingContext, Selected
from router.choice.views.exclusions import Exclusion
from router.choice.views.tier import Tier
from router.decision import MX, Rule
from router.links.measured_link import MeasuredLink
from router.settings import BACKUP_COST
from router.waiting import NoHop, Obstacle, WaitReason

SOONEST_FIRST = (
    WaitReason.NO_SLOT,
    WaitReason.OVER_RATE,
    WaitReason.NO_CREDIT,
    WaitReason.BACKING_OFF,
    WaitReason.EXITS_REFUSE,
)
"""A message waits for the hop that it can try soonest. Hops with any other reason come last, in their own order."""
CREDIT_WAIT_S = 3.5
"""Until it has this age, a message waits for the credit of a peer on its path, instead of taking a later host.

Credit begins small, so with a lower value a short burst reaches the second host although the first could take it.
"""


def choose_named(context: RoutingContext, peers: PeerChooser) -> Choice:
    """Choose the first available hop of those that a sink or an operator has named, or say why the message waits.

    The message waits a few seconds for a hop that opens soon, and does not overflow from a busy hop to a backup host.
    """
    links = {link.hop: link for link in context.view.named}
    exclusions: dict[MeasuredLink, Exclusion] = {}
    sought: list[Tier] = []
    # An overdue message may go back, but not for the sake of an earlier host while a later one is free.
    onward = replace(context, query=replace(context.query, overdue=False)) if context.query.overdue else context
    for hop in context.view.named_hops:
        link = links.get(hop)
        tiers = [tier for tier in context.view.tiers if hop in tier.hops and _may_seek(context, link)]
        is_backup = link.terms.cost >= BACKUP_COST if link is not None else any(tier.is_backup for tier in tiers)
        if is_backup and _has_busy_hop(context, exclusions):
            continue
        exclusion = gate.check(context, link) if link is not None else None
        own_exit = link if exclusion is None else None
        sought += tiers
        straight = [tier for tier in tiers if not _is_roundabout(onward, tier, peers)]
        if selected := _choose_path(onward, straight, peers, own_exit):
            return selected
        if own_exit is not None:
            return Selected(own_exit, Rule.NAMED)
        if link is not None and exclusion is not None:
            exclusions[link] = exclusion
            context.too_narrow += narrow_lines.list_on_same_uplink(context, link) if exclusion.reason.is_busy else ()
        if _keeps_to_hop(context, link, exclusion):
            break
    may_go_around = context.query.trace and (context.query.overdue or not _has_busy_hop(context, exclusions))
    if may_go_around and (selected := _choose_path(context, sought, peers, None)):
        return selected
    if waived := list_expired_demotions(context):
        return choose_named(context.copy_without(*waived), peers)
    return _explain_wait(context, exclusions)


def _choose_path(
    context: RoutingContext, tiers: Sequence[Tier], peers: PeerChooser, own_exit: MeasuredLink | None
) -> Selected | None:
    """Return a peer with credit on a path to the first of some tiers that has one, unless `own_exit` is better."""
    return next(filter(None, (peers.choose(context, tier, own_exit) for tier in tiers)), None)


def _may_seek(context: RoutingContext, link: MeasuredLink | None) -> bool:
    """Return False for MX hosts that answer this node, because mail must not try one sending address after another."""
    if link is None or link.hop.kind is not MX or context.must_hand_over:
        return True
    return not (link.usable or link.is_insecure or link.hop in context.query.refused_by)


def _is_roundabout(context: RoutingContext, tier: Tier, peers: PeerChooser) -> bool:
    """Return True if only a detour or a step back leads to a host. The last node has then meant a later host."""
    return bool(context.query.trace) and peers.select_paths(context, tier)[1] in (Rule.DETOUR, Rule.STEP_BACK)


def _has_busy_peer(context: RoutingContext) -> bool:
    return any(link.usable and exit_paths.may_wait_for(context, link) for link in context.busy_peers)


def _has_busy_hop(context: RoutingContext, exclusions: Mapping[MeasuredLink, Exclusion]) -> bool:
    return any(exclusion.reason.is_busy for exclusion in exclusions.values()) or _has_busy_peer(context)


def _keeps_to_hop(context: RoutingContext, link: MeasuredLink | None, exclusion: Exclusion | None) -> bool:
    """Return True if a message waits for a hop that has not taken it, instead of trying those that follow."""
    if link is not None and link.hop.kind is MX and link.is_insecure:  # they would evade the domain's TLS policy
        return True
    if link is not None and exclusion is not None and exclusion.reason is gate.LINE_FULL:
        return narrow_lines.keeps_mail(context, link)
    if link is not None and exclusion is not None and _opens_soon(link, exclusion, context.now):
        has_waited_elsewhere = bool(context.query.trace) and context.query.age_s >= CREDIT_WAIT_S
        return not (context.query.overdue or has_waited_elsewhere)
    is_only_elsewhere = exclusion is None or not exclusion.reason.is_busy
    return is_only_elsewhere and _has_busy_peer(context) and context.query.age_s < CREDIT_WAIT_S


def _opens_soon(link: MeasuredLink, exclusion: Exclusion, now: float) -> bool:
    """Return True if a hop works and has connections to spare, but this node has not begun to use them yet."""
    if exclusion.reason is gate.STANDBY:
        return True
    return exclusion.reason is gate.NO_SLOT and link.is_moving(now) and link.inflight < link.window.size_max


def _explain_wait(context: RoutingContext, exclusions: Mapping[MeasuredLink, Exclusion]) -> NoHop:
    answers = [_describe(context, link, exclusion) for link, exclusion in exclusions.items()]
    if _has_busy_peer(context):
        answers.append(NoHop(Obstacle.NO_CREDIT))
    elif context.busy_peers:
        answers.append(NoHop(Obstacle.BACKING_OFF))
    if not answers:
        return _explain_no_path(context)
    soonest = (answer for reason in SOONEST_FIRST for answer in answers if answer.reason is reason)
    return next(soonest, answers[0])


def _explain_no_path(context: RoutingContext) -> NoHop:
    """Return why a message waits whose hosts are all at other nodes."""
    if not context.may_transfer:
        return NoHop(Obstacle.TOO_MANY_HOPS)
    if context.view.has_path() and not context.excluded_everywhere:
        return NoHop(Obstacle.EVERY_PATH_BACK)
    return NoHop(Obstacle.NAMED_HOP_DOWN, context.view.named_hops[0].id)


def _describe(context: RoutingContext, link: MeasuredLink, exclusion: Exclusion) -> NoHop:
    """Return why a message waits for a hop from which it is excluded: a suspension, a limit or another reason."""
    if exclusion.streak is not None:
        return obstacles.wait_for_suspensions({link.hop: exclusion.streak})
    if link.limiter is not None and exclusion.reason in (*gate.QUOTA_REASONS, gate.OVER_RATE):
        is_brief = link.limiter.is_worth_waiting(context.query.demand, context.now)
        return NoHop(Obstacle.OVER_RATE if is_brief else Obstacle.OVER_QUOTA, link.hop.id)
    return NoHop(exclusion.reason.obstacle, link.hop.id)
