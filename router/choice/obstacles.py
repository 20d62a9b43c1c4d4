"""Finds the reason why a message waits. The reason decides how it waits, and is shown to operators.

`explain_wait` gives a general reason, from the hops that were busy. The `refine_by_` functions then replace it with its
cause, if they find one. A `NoHop` is built from an exact `Obstacle`, and its `reason` is the broader `WaitReason`.
"""

from collections.abc import Collection, Mapping

from router.choice.views import exit_paths, gate
from router.choice.views.class_view import ClassView
from router.choice.views.context import RoutingContext
from router.choice.views.exclusions import RoutingMode
from router.decision import MX, CandidateVerdict, Hop
from router.health.streaks import Streak
from router.links.measured_link import MeasuredLink
from router.waiting import NoHop, Obstacle, WaitReason

DEAD_ENDS = (WaitReason.BACKING_OFF, WaitReason.EVERY_PATH_BACK, WaitReason.NO_PATH, WaitReason.TOO_MANY_HOPS)
"""The reasons which say that a message has no hop left, and not that its hops are busy."""
BRIEF_QUOTA_REASONS = (gate.QUOTA_UNCONFIRMED, gate.QUOTA_BY_TURNS)
"""The reasons for which a message waits for a quota that still has room for it."""


def explain_wait(context: RoutingContext) -> NoHop:
    """Return why a message waits for which routing has found no hop, judging by the hops that it was offered to.

    A hop without an exclusion was merely busy: it had no free connection, or it is a peer that has granted no credit.
    """
    exits = context.busy_exits
    if any(_is_only_busy(context, link) for link in exits):
        return NoHop(Obstacle.NO_SLOT)
    # From here on, the message is excluded from all `exits`.
    peers = [link for link in context.busy_peers if link.hop not in context.exclusions]
    is_direct = bool(exits) and exits[0].hop.kind is MX
    if peers and not is_direct:
        has_slot = any(link.free_slots(context.now) > 0 for link in peers)
        return NoHop(Obstacle.NO_CREDIT if has_slot else Obstacle.NO_SLOT)
    if not (exits or context.busy_peers):
        return _explain_dead_end(context)
    if context.query.avoid or context.busy_peers:
        return NoHop(Obstacle.BACKING_OFF)
    return NoHop(Obstacle.EXIT_BARRED, exits[0].hop.id)


def _is_only_busy(context: RoutingContext, link: MeasuredLink) -> bool:
    """Return True if an exit would take a message but for its load, or takes such mail one message at a time."""
    return link.hop not in context.exclusions or context.is_excluded(link.hop, *gate.ONE_AT_A_TIME)


def _explain_dead_end(context: RoutingContext) -> NoHop:
    """Return why a message waits that has found neither an exit nor a path, not even a busy one."""
    # A node that has just started may yet hear of an exit by gossip.
    if context.may_wait and not context.query.peers_only:
        return NoHop(Obstacle.NO_SLOT)
    if not context.view.has_path():
        return _explain_no_path(context.view)
    if not context.may_transfer:
        return NoHop(Obstacle.TOO_MANY_HOPS)
    # Paths exist, but they end at exits that would not take the message, or lead back to nodes that it has visited.
    return NoHop(Obstacle.BACKING_OFF if context.excluded_everywhere else Obstacle.EVERY_PATH_BACK)


def _explain_no_path(view: ClassView) -> NoHop:
    """Return why a class has no path to an exit: a host is set aside, the policy forbids it, or none exists."""
    if set_aside := view.list_excluded(gate.SET_ASIDE):
        return NoHop(Obstacle.SET_ASIDE, hop=set_aside[0].id)
    if view.blocking_rules:
        return NoHop(Obstacle.ROUTE_POLICY, detail=", ".join(view.blocking_rules))
    return NoHop(Obstacle.NO_PATH)


def find_pin_obstacle(context: RoutingContext, link: MeasuredLink) -> Obstacle | None:
    """Return why a message cannot take the link to which an operator has pinned its class, or None if it can.

    The link must be usable. A peer must also have a rank, which means that it reaches an exit, and must not have had
    the message before.
    """
    query = context.query
    if not link.is_exit:
        if link.hop.name not in context.view.compute_ranks():
            return Obstacle.PIN_DOWN
        if link.hop.name in query.trace:
            return Obstacle.PIN_LEADS_BACK
        if not context.may_transfer:
            return Obstacle.PIN_DOWN
    exclusion = gate.check(context, link, RoutingMode.PIN)
    if exclusion is None:
        return None
    if exclusion.reason is gate.NOT_DUE:
        return Obstacle.PIN_NOT_DUE
    return Obstacle.PIN_NO_SLOT if exclusion.reason.is_busy else Obstacle.PIN_BACKING_OFF


def find_obstacle_at_objecting_exit(context: RoutingContext, link: MeasuredLink) -> NoHop | None:
    """Return why a message cannot be retried now at the exit that has refused it, or None if it can."""
    exclusion = gate.check(context, link, RoutingMode.OBJECTION)
    if exclusion is None:
        return None
    if not link.usable:
        return NoHop(Obstacle.OBJECTING_EXIT_DOWN, hop=link.hop.id, detail=link.breaker.state)
    if exclusion.reason is gate.QUOTA:
        return NoHop(Obstacle.OVER_QUOTA)
    return NoHop(Obstacle.NO_SLOT if exclusion.reason.verdict is CandidateVerdict.NO_SLOT else Obstacle.BACKING_OFF)


# -- what lies behind an obstacle --------------------------------------------------------------------------------------


def refine_by_limits(context: RoutingContext, answer: NoHop) -> NoHop:
    """Replace the general reason for waiting in `answer` with an exit's rate limit or quota, if that is the cause."""
    reason = answer.reason
    if reason is WaitReason.NO_CREDIT and any(link.breaker.is_delegated for link in context.view.exits):
        # A peer sends to the limited host for this node, and accepts only as much mail as the host's rate lets pass.
        return NoHop(Obstacle.OVER_RATE)
    if context.query.peers_only or reason not in (WaitReason.NO_SLOT, WaitReason.BACKING_OFF):
        return answer
    for link in context.view.exits:
        if _is_paced(context, link):
            return NoHop(Obstacle.OVER_RATE)
    if reason is WaitReason.BACKING_OFF and any(context.is_excluded(hop, gate.QUOTA) for hop in context.exclusions):
        return NoHop(Obstacle.OVER_QUOTA)
    return answer


def _is_paced(context: RoutingContext, link: MeasuredLink) -> bool:
    """Return True if only a rate limit or a quota keeps a message from an exit, and will let it pass soon."""
    limiter = link.limiter
    if limiter is None or not link.in_service:
        return False
    if link.hop in context.exclusions and not context.is_excluded(link.hop, *gate.QUOTA_REASONS):
        return False
    is_delayed = link.is_paced(context.now) or context.is_excluded(link.hop, *BRIEF_QUOTA_REASONS)
    return is_delayed and limiter.is_worth_waiting(context.query.demand, context.now)


def refine_by_suspensions(context: RoutingContext, answer: NoHop) -> NoHop:
    """Return a more exact reason than `answer` if a message has no hop left because exits refuse it.

    The exits may be suspended after a streak of refusals, or have refused this message for good.
    """
    if answer.reason not in DEAD_ENDS or not context.is_unconstrained:
        return answer
    streaks = list_suspensions(context)
    if answer.reason is WaitReason.BACKING_OFF and _may_return_to_hung_exit(context, streaks):
        return answer
    if streaks:
        return wait_for_suspensions(streaks)
    if context.query.declined_by and not any(
        path.is_eligible(gate.TRANSIENT_REASONS) for path in exit_paths.list_paths(context)
    ):
        return NoHop(Obstacle.DECLINED, context.query.declined_by[0].id)
    return answer


def _may_return_to_hung_exit(context: RoutingContext, suspended: Collection[Hop]) -> bool:
    """Return True if a message has just left a silent session, and may open a new one with that exit in a moment.

    Such a message should wait in memory. If it were deferred to disk, only an exit's recovery would wake it before its
    next retry, and that exit may have recovered already.
    """
    query = context.query
    left = set(query.timed_out_hops).intersection(query.avoid).difference(query.refused_by, suspended)
    return any(link.hop in left and link.in_service for link in context.view.exits)


def list_suspensions(context: RoutingContext) -> dict[Hop, Streak]:
    """Return the exits that are suspended for the sender of a message, and then those suspended for everybody."""
    exclusions = [(hop, exclusion) for hop, of_one_hop in context.exclusions.items() for exclusion in of_one_hop]
    return {
        hop: exclusion.streak
        for hop, exclusion in (*exclusions, *context.view.exclusions.items())
        if exclusion.streak is not None
    }


def wait_for_suspensions(streaks: Mapping[Hop, Streak]) -> NoHop:
    """Let a message wait for suspended exits, and remember that it has to be woken when one of them returns."""
    for streak in streaks.values():
        streak.has_deferred_mail = True
    hop, first_streak = next(iter(streaks.items()))
    return NoHop(Obstacle.SUSPENDED, hop=hop.id, detail=str(first_streak.cause))
