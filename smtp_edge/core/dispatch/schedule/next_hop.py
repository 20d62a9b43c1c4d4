"""Builds the routing request for a delivery, and picks a usable next hop from the answer. It does no I/O."""

from __future__ import annotations

from collections.abc import Callable

from router.decision import PEER
from router.priority import WORDS
from router.waiting import Obstacle, WaitReason
from smtp_edge.core.dispatch.blocked import Blocked, Patience
from smtp_edge.core.dispatch.waiting_delivery import Constraints, WaitingDelivery
from smtp_edge.core.send.attempt import DeliveryTarget
from smtp_edge.sinks.api import Route, RouteRequest

OVERDUE_S = 3.5
"""Mail that has waited in memory for this long is overdue, and may leave the path on which it has come.

A relay takes about a second's worth of mail from its peers. With a higher value, mail stays longer behind a slow exit.
"""
BUSY = Blocked(Obstacle.NO_SLOT.value, WaitReason.NO_SLOT, patience=Patience.WHILE_MEMORY)
"""How a delivery waits whose route, as from a sink or an operator, has only hops without a free connection."""
ABOUT_THE_TRACE = (WaitReason.EVERY_PATH_BACK, WaitReason.TOO_MANY_HOPS)


def find_constraints(waiting: WaitingDelivery, now: float, banned: tuple[str, ...] = ()) -> Constraints:
    """Return what restricts the next hop of a delivery: visited relays, and hops to avoid or to prefer.

    A delivery that was deferred because of the relays it has visited, or because of their number, may visit any relay
    again. Drains and takeovers can leave such mail far from its exit. Each new round waits for a retry, and the
    receiver's limit on Received fields bounds the number of rounds. The hops in `banned` are avoided too.
    """
    claim = waiting.claim
    if waiting.fresh:
        return Constraints(claim.entry.trace, avoid=banned)
    wait = claim.delivery.wait
    may_revisit = wait.may_return or wait.needs_exit or wait.reason in ABOUT_THE_TRACE
    return Constraints(
        trace=() if may_revisit else claim.entry.trace,
        avoid=(*waiting.list_avoided(now), *banned),
        refused_by=(*waiting.refused_by, *waiting.unable),
        prefer=waiting.hop_in_doubt(now),
    )


def make_request(waiting: WaitingDelivery, constraints: Constraints, now: float) -> RouteRequest:
    """Build the request with which the route sinks (plugins) are asked for the next hop of a delivery."""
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
        prefer=constraints.prefer,
        hand_over=waiting.early,
        user=entry.user,
        stranger=entry.stranger,
        about=note.about.value if note else "",
        stay_at=note.stay_at if note else "",
        priority=WORDS[delivery.priority],
        overdue=now - waiting.since > OVERDUE_S,
    )


def choose_free(
    waiting: WaitingDelivery,
    route: Route,
    target_of: Callable[[str], DeliveryTarget | None],
    count_free: Callable[[DeliveryTarget], int],
    now: float,
) -> DeliveryTarget | Blocked:
    """Return the first hop of a route that may take the delivery and has a free connection.

    If there is none, return why the last unsuitable hop may not take it, or `BUSY` if all hops are merely busy.
    """
    in_doubt = waiting.hop_in_doubt(now)
    blocked = BUSY
    for next_hop in route.hops:
        hop_id = next_hop.hop
        if in_doubt and hop_id != in_doubt:
            blocked = Blocked(f"{in_doubt} may have it already; waiting for it to come back")
        elif (target := target_of(hop_id)) is None:
            blocked = Blocked(f"{hop_id} is not known here")
        elif target.is_set_aside:  # the router knows that, but a `route` sink need not
            blocked = Blocked(f"{hop_id} is set aside by its canaries")
        elif waiting.early and target.hop.kind is not PEER:
            blocked = Blocked(f"{hop_id} is no node, and the next attempt is not due")
        elif count_free(target):
            return target
    return blocked
