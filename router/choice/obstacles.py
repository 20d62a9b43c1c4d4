"""Finds the reason why a message waits. The reason decides how it waits, and is shown to operators."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from router.choice import gate, ways
from router.choice.bars import Chooser
from router.choice.case import Case
from router.choice.class_view import ClassView
from router.decision import MX, CandidateVerdict, Hop
from router.health.streaks import Streak
from router.links.measured_link import MeasuredLink
from router.waiting import NoHop, Obstacle, WaitReason

DEAD_ENDS = (WaitReason.BACKING_OFF, WaitReason.EVERY_PATH_BACK, WaitReason.NO_PATH, WaitReason.TOO_MANY_HOPS)
"""The reasons which say that a message has no hop left, and not that its hops are busy."""


def explain_wait(case: Case) -> NoHop:
    """Return why a message waits for which routing has found no hop, judging by the hops that it was offered to.

    `case.bars` has the hops that are closed to this message. Any other hop was merely busy: it had no free connection,
    or it is a peer whose flow control has granted no credit.
    """
    exits = case.busy_exits
    if any(link.hop not in case.bars or case.is_barred(link.hop, *gate.ONE_AT_A_TIME) for link in exits):
        return NoHop(Obstacle.NO_SLOT)
    peers = [link for link in case.busy_peers if link.hop not in case.bars]
    has_failed_at_mx = bool(exits) and exits[0].hop.kind is MX
    if peers and not has_failed_at_mx:
        has_slot = any(link.free_slots(case.now) > 0 for link in peers)
        return NoHop(Obstacle.NO_CREDIT if has_slot else Obstacle.NO_SLOT)
    if exits and not (case.query.avoid or case.busy_peers):
        return NoHop(Obstacle.EXIT_BARRED, exits[0].hop.id)
    if exits or case.busy_peers:
        return NoHop(Obstacle.BACKING_OFF)
    return _explain_dead_end(case)


def _explain_dead_end(case: Case) -> NoHop:
    """Return why a message waits that has found neither an exit nor a path, not even a busy one."""
    # A node that has just started may yet hear of an exit by gossip.
    if case.may_wait and not case.query.peers_only:
        return NoHop(Obstacle.NO_SLOT)
    if not case.view.has_path():
        return _explain_no_path(case.view)
    if not case.may_transfer:
        return NoHop(Obstacle.TOO_MANY_HOPS)
    # Paths exist, but they end at exits that would not take the message, or lead back to nodes that it has visited.
    return NoHop(Obstacle.BACKING_OFF if case.futile else Obstacle.EVERY_PATH_BACK)


def _explain_no_path(view: ClassView) -> NoHop:
    """Return why a class has no path to an exit: a host is set aside, the policy forbids it, or none exists."""
    if set_aside := view.list_barred(gate.SET_ASIDE):
        return NoHop(Obstacle.SET_ASIDE, hop=set_aside[0].id)
    if view.blocking_rules:
        return NoHop(Obstacle.ROUTE_POLICY, detail=", ".join(view.blocking_rules))
    return NoHop(Obstacle.NO_PATH)


def find_pin_obstacle(case: Case, link: MeasuredLink) -> Obstacle | None:
    """Return why a message cannot take the link to which an operator has pinned its class, or None if it can.

    The link must be usable. A peer must also have a rank, which means that it reaches an exit, and must not have had
    the message before.
    """
    query = case.query
    if not link.is_exit:
        if link.hop.name not in case.view.compute_ranks():
            return Obstacle.PIN_DOWN
        if link.hop.name in query.trace:
            return Obstacle.PIN_LEADS_BACK
        if not case.may_transfer:
            return Obstacle.PIN_DOWN
    bar = gate.check(case, link, Chooser.PIN)
    if bar is None:
        return None
    if bar.reason is gate.NOT_DUE:
        return Obstacle.PIN_NOT_DUE
    return Obstacle.PIN_NO_SLOT if bar.reason.is_busy else Obstacle.PIN_BACKING_OFF


def find_obstacle_at_objecting_exit(case: Case, link: MeasuredLink) -> NoHop | None:
    """Return why a message cannot be retried now at the exit that has refused it, or None if it can."""
    bar = gate.check(case, link, Chooser.OBJECTION)
    if bar is None:
        return None
    if not link.usable:
        return NoHop(Obstacle.OBJECTING_EXIT_DOWN, hop=link.hop.id, detail=link.breaker.state)
    if bar.reason is gate.QUOTA:
        return NoHop(Obstacle.OVER_QUOTA)
    return NoHop(Obstacle.NO_SLOT if bar.reason.verdict is CandidateVerdict.NO_SLOT else Obstacle.BACKING_OFF)


# -- what lies behind an obstacle --------------------------------------------------------------------------------------


def blame_limits(case: Case, answer: NoHop) -> NoHop:
    """Replace the general reason for waiting in `answer` with an exit's rate limit or quota, if that is the cause."""
    reason = answer.reason
    if reason is WaitReason.NO_CREDIT and any(
        link.is_on_standby and not link.breaker.fault for link in case.view.exits
    ):
        # A peer sends to the limited host for this node, and accepts only as much mail as the host's rate lets pass.
        return NoHop(Obstacle.OVER_RATE)
    if case.query.peers_only or reason not in (WaitReason.NO_SLOT, WaitReason.BACKING_OFF):
        return answer
    for link in case.view.exits:
        if _is_paced(case, link):
            return NoHop(Obstacle.OVER_RATE)
    if reason is WaitReason.BACKING_OFF and any(case.is_barred(hop, gate.QUOTA) for hop in case.bars):
        return NoHop(Obstacle.OVER_QUOTA)
    return answer


def _is_paced(case: Case, link: MeasuredLink) -> bool:
    """Return True if only a rate limit or a quota keeps a message from an exit, and will let it pass soon."""
    limiter = link.limiter
    if limiter is None or not link.in_service:
        return False
    if link.hop in case.bars and not case.is_barred(link.hop, *gate.OF_QUOTAS):
        return False
    is_delayed = link.is_paced(case.now) or case.is_barred(link.hop, gate.QUOTA_UNCONFIRMED, gate.QUOTA_BY_TURNS)
    return is_delayed and limiter.is_worth_waiting(case.query.demand, case.now)


def blame_suspensions(case: Case, answer: NoHop) -> NoHop:
    """Return a more exact reason than `answer` if a message has no hop left because exits refuse it.

    The exits may be suspended after a series of refusals, or have refused this message for good.
    """
    if answer.reason not in DEAD_ENDS or not case.is_free:
        return answer
    streaks = list_suspensions(case)
    if answer.reason is WaitReason.BACKING_OFF and _may_return_to_hung_exit(case, streaks):
        return answer
    if streaks:
        return wait_for_suspensions(streaks)
    if case.query.declined_by and not any(way.is_open(gate.PASSING) for way in ways.list_ways(case)):
        return NoHop(Obstacle.DECLINED, case.query.declined_by[0].id)
    return answer


def _may_return_to_hung_exit(case: Case, suspended: Collection[Hop]) -> bool:
    """Return True if a message has just left a silent session, and may open a new one with that exit in a moment.

    On disk it would sleep until its next retry, because that exit may have recovered already, and then wakes nothing.
    """
    query = case.query
    left = set(query.hung_at).intersection(query.avoid).difference(query.refused_by, suspended)
    return any(link.hop in left and link.in_service for link in case.view.exits)


def list_suspensions(case: Case) -> dict[Hop, Streak]:
    """Return the exits that are suspended for the sender of a message, and then those suspended for everybody."""
    bars = [(hop, bar) for hop, of_hop in case.bars.items() for bar in of_hop]
    return {hop: bar.streak for hop, bar in (*bars, *case.view.bars.items()) if bar.streak is not None}


def wait_for_suspensions(streaks: Mapping[Hop, Streak]) -> NoHop:
    """Let a message wait for suspended exits, and remember that it has to be woken when one of them returns."""
    for streak in streaks.values():
        streak.kept_mail = True
    hop, first_streak = next(iter(streaks.items()))
    return NoHop(Obstacle.SUSPENDED, hop=hop.id, detail=str(first_streak.cause))
