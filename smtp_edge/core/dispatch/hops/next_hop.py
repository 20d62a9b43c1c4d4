"""Builds the routing request for a delivery. It does no I/O."""

from router.class_ids import DIRECT_PREFIX
from router.priority import WORDS
from router.waiting import WaitReason
from smtp_edge.core.dispatch.refusals import may_return
from smtp_edge.core.dispatch.waiting_delivery import Constraints, WaitingDelivery
from smtp_edge.core.queue.derive import find_author
from smtp_edge.sinks.api import RouteRequest

OVERDUE_S = 3.5
"""Mail that has waited in memory for this long is overdue, and may leave the path on which it has come.

A node takes about a second's worth of mail from its peers. With a higher value, mail stays longer behind a slow exit.
Mail that a host has throttled twice is overdue too, because each attempt begins its wait anew.
"""
ABOUT_THE_TRACE = (WaitReason.EVERY_PATH_BACK, WaitReason.TOO_MANY_HOPS)


def find_constraints(waiting: WaitingDelivery, now: float, forbidden: tuple[str, ...] = ()) -> Constraints:
    """Return what restricts the next hop of a delivery: visited nodes, and hops to avoid or to prefer.

    A delivery that was deferred because of the nodes it has visited, or because of their number, may visit any node
    again. Drains and takeovers can leave such mail far from its exit. Each new round waits for a retry, and the
    receiver's limit on Received fields bounds the number of rounds. The hops in `forbidden` are avoided too.
    """
    claim = waiting.claim
    if waiting.is_untried:
        return Constraints(claim.entry.trace, avoid=forbidden, forbidden=forbidden)
    wait = claim.delivery.wait
    may_revisit = _may_return(waiting, now) or wait.needs_exit or wait.reason in ABOUT_THE_TRACE
    return Constraints(
        trace=() if may_revisit else claim.entry.trace,
        avoid=(*waiting.list_avoided(now), *forbidden),
        refused_by=(*waiting.refused_by, *waiting.unable),
        in_doubt_at=waiting.hop_in_doubt(now),
        forbidden=forbidden,
        hung_at=waiting.hung_at,
        declined_by=waiting.declined_by,
    )


def _may_return(waiting: WaitingDelivery, now: float) -> bool:
    """Return True if smart hosts have refused or deferred a delivery, and it is old enough to repeat a transfer.

    Mail for MX hosts never is, because it must not try one sending address after another.
    """
    delivery = waiting.claim.delivery
    wait = delivery.wait
    was_refused = wait.refusal is not None and not delivery.class_id.startswith(DIRECT_PREFIX)
    seeks_other_exit = was_refused or bool(wait.objections) or wait.reason is WaitReason.EXITS_REFUSE
    return seeks_other_exit and is_old_enough_to_return(waiting, now)


def is_old_enough_to_return(waiting: WaitingDelivery, now: float) -> bool:
    return may_return(now - waiting.accepted_at, len(waiting.claim.entry.trace))


def make_request(waiting: WaitingDelivery, constraints: Constraints, now: float) -> RouteRequest:
    """Build the request with which the route sinks are asked for the next hop of a delivery."""
    entry = waiting.claim.entry
    delivery = waiting.claim.delivery
    note = delivery.wait.refusal
    return RouteRequest(
        queue_id=delivery.queue_id,
        sender=entry.envelope.sender,
        recipients=delivery.recipients,
        class_id=delivery.class_id,
        size_bytes=entry.data.size_bytes,
        trace=constraints.trace,
        attempts=delivery.attempts,
        avoid=constraints.avoid,
        refused_by=constraints.refused_by,
        prefer=constraints.in_doubt_at,
        forbidden=constraints.forbidden,
        hung_at=constraints.hung_at,
        declined_by=constraints.declined_by,
        hand_over=waiting.peers_only,
        user=entry.user,
        stranger=entry.stranger,
        about=note.about.value if note else "",
        stay_at=note.stay_at if note else "",
        priority=WORDS[delivery.priority],
        overdue=now - waiting.since > OVERDUE_S or waiting.throttles > 1,
        age_s=max(0.0, now - waiting.accepted_at),
        is_rest=waiting.is_rest,
        origin=entry.written_by,
        follows_origin=find_author(entry) is not None,
    )
