"""Makes the choice of a next hop respect the limits of this relay's exits. This module does no I/O.

Rates and connections limit the free slots of a link, which the forwarding rule reads. Whether a quota has room depends
on the message, so the exits without room are taken out of the query here:

    the quota is used up                             other exits, backups and the exits of other relays take the message
    the other relays must first confirm their use    other regular exits take it, or it waits for a moment
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from router.choice.class_view import ClassView
from router.choice.forwarding import BACKING_OFF, NO_SLOT, OVER_RATE, PIN_BACKING_OFF, PIN_NO_SLOT, Choice
from router.decision import BACKUP_COST, OVER_QUOTA, RouteQuery


def choose_within_limits(
    choose: Callable[[RouteQuery], Choice], query: RouteQuery, view: ClassView, now: float
) -> Choice:
    """Call `choose` with a query that avoids the exits whose quotas have no room for the message."""
    limiters = {edge.hop: edge.limiter for edge in view.exits if edge.limiter is not None and edge.usable}
    if not limiters or query.peers_only:
        return choose(query)
    count, urgent = query.recipients, query.urgent
    closed = [hop for hop, limiter in limiters.items() if limiter.is_closed(count, now, urgent=urgent)]
    unsure = [hop for hop, it in limiters.items() if hop not in closed and not it.admits(count, now, urgent=urgent)]
    asked = query
    if closed or unsure:
        prefer = None if query.prefer in (*closed, *unsure) else query.prefer
        avoid, refused_by = (*query.avoid, *closed, *unsure), (*query.refused_by, *closed)
        asked = replace(query, avoid=avoid, refused_by=() if unsure else refused_by, prefer=prefer)
    edge, rule = choose(asked)
    if edge is not None:
        spares_backup = unsure and edge.exit and edge not in view.carrying((*query.avoid, *closed))
        return (None, OVER_RATE) if spares_backup and edge.cost >= BACKUP_COST else (edge, rule)
    if rule not in (NO_SLOT, BACKING_OFF, PIN_NO_SLOT, PIN_BACKING_OFF):
        return None, rule
    waiting = [it for hop, it in limiters.items() if hop not in query.avoid and (hop in unsure or now < it.next_at)]
    if any(limiter.is_worth_waiting(count, now, urgent=urgent) for limiter in waiting):
        return None, OVER_RATE
    return None, OVER_QUOTA if closed and rule in (BACKING_OFF, PIN_BACKING_OFF) else rule
