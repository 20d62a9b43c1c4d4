"""Builds the routing request for a delivery, and picks a usable next hop from the answer. It does no I/O."""

from __future__ import annotations

from collections.abc import Callable

from router.choice.forwarding import EVERY_WAY_BACK, TOO_MANY_HOPS
from router.decision import HopKind
from router.priority import WORDS
from smtp_edge.core.dispatch.class_queues import WaitingDelivery
from smtp_edge.core.dispatch.refusal_note import read_note
from smtp_edge.core.dispatch.wait_reasons import MAY_RETURN, WAITS_FOR_EXIT
from smtp_edge.core.send.attempt import DeliveryTarget
from smtp_edge.sinks.api import NextHop, Route, RouteRequest, Unreachable

Constraints = tuple[tuple[str, ...], tuple[str, ...], tuple[str, ...], str]
"""What restricts the next hop of a delivery, apart from its class. Equal constraints get the same route.

The items are the relays that it has visited, the hops that it avoids for now, the hops that have refused it, and the
hop that may already have it.
"""


def find_constraints(waiting: WaitingDelivery, now: float) -> Constraints:
    """Return what restricts the next hop of a delivery: visited relays, and hops to avoid or to prefer.

    A delivery that was deferred because of the relays it has visited, or because of their number, may visit any relay
    again. Drains and takeovers can leave such mail far from its exit. Each new round waits for a retry, and the
    receiver's limit on Received fields bounds the number of rounds.
    """
    claim = waiting.claim
    if waiting.fresh:
        return claim.entry.trace, (), (), ""
    again = claim.delivery.last_reply.startswith((EVERY_WAY_BACK, TOO_MANY_HOPS, WAITS_FOR_EXIT))
    again = again or MAY_RETURN in claim.delivery.last_reply
    avoid = tuple([hop for hop, (until, _) in waiting.avoid.items() if now < until])
    return () if again else claim.entry.trace, avoid, (*waiting.refused_by, *waiting.unable), waiting.hop_in_doubt(now)


def make_request(waiting: WaitingDelivery, constraints: Constraints) -> RouteRequest:
    """Build the request with which the route sinks (plugins) are asked for the next hop of a delivery."""
    entry, delivery = waiting.claim.entry, waiting.claim.delivery
    trace, avoid, refused_by, prefer = constraints
    note = read_note(delivery.last_reply) if delivery.last_reply else None
    return RouteRequest(
        queue_id=delivery.queue_id,
        sender=entry.envelope.sender,
        recipients=delivery.recipients,
        class_id=delivery.class_id,
        size_bytes=entry.data.size_bytes,
        trace=trace,
        attempts=delivery.attempts,
        avoid=avoid,
        refused_by=refused_by,
        prefer=prefer,
        hand_over=waiting.early,
        user=entry.user,
        stranger=entry.stranger,
        about=note.about.value if note else "",
        stay_at=note.stay_at if note else "",
        priority=WORDS[delivery.priority],
    )


def answer_refusal(waiting: WaitingDelivery) -> Unreachable:
    """Return the routing result that bounces a delivery whose recipients a sink refused while accepting others."""
    status, _, text = waiting.claim.delivery.last_reply.partition(" ")
    return Unreachable(text, for_good=True, status=status)


def answer_order(waiting: WaitingDelivery, now: float) -> Route | Unreachable:
    """Return the route of a delivery that the operator moves to a hop. Route sinks are not asked about it."""
    until, _ = waiting.avoid.get(waiting.only, (0.0, 0.0))
    return Route((NextHop(waiting.only),)) if until <= now else Unreachable(f"{waiting.only} failed")


def choose_free(
    waiting: WaitingDelivery,
    route: Route,
    target_of: Callable[[str], DeliveryTarget | None],
    count_room: Callable[[DeliveryTarget], int],
    now: float,
) -> DeliveryTarget | str:
    """Return the first hop of a route that may take the delivery and has a free connection.

    If there is none, returns the reason why the last hop may not take it, or an empty string if all are merely busy.
    """
    in_doubt, why = "" if waiting.fresh else waiting.hop_in_doubt(now), ""
    for hop in route.hops:
        if in_doubt and hop.hop != in_doubt:
            why = f"{in_doubt} may have it already; waiting for it to come back"
            continue
        target = target_of(hop.hop)
        if target is None:
            why = f"{hop.hop} is not known here"
        elif waiting.early and target.hop.kind is not HopKind.PEER:
            why = f"{hop.hop} is no relay, and the next attempt is not due"
        elif count_room(target):
            return target
    return why
