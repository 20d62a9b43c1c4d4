"""Applies the holds of exits, and a message's own earlier refusal, to the choice of its next hop. It does no I/O."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from router.choice.class_view import ClassView
from router.choice.forwarding import BACKING_OFF, NO_SLOT, Choice
from router.choice.held_exits import HeldExits
from router.decision import (
    BACKUP_COST,
    EVERY_WAY_BACK,
    EXITS_REFUSE,
    NO_PATH,
    TOO_MANY_HOPS,
    Hop,
    HopState,
    RouteQuery,
)
from router.reading import About
from router.refusals import Run
from router.waiting import Obstacle, WaitReason

STAYS = "it stays with the exit that refused it"
"""The name of the rule that retries a message at the exit which has objected to the message itself."""
DEAD_ENDS = frozenset({BACKING_OFF, EVERY_WAY_BACK, NO_PATH, TOO_MANY_HOPS})
"""The reasons for waiting that do not end when a connection becomes free."""


def choose_with_holds(
    query: RouteQuery, view: ClassView, holds: HeldExits, choose: Callable[[RouteQuery], Choice], now: float
) -> Choice:
    """Choose the next hop of a message that was refused before, or whose class has a held exit.

    `choose` applies the forwarding rule. If the message has to wait because of refusals, the reason begins with
    `EXITS_REFUSE` and quotes the reply.
    """
    if query.peers_only or query.prefer is not None or (view.pin is not None and now < view.pin.until):
        return choose(query)
    closed = {hop: run for hop in view.refusing if (run := holds.find_hold(hop, query.class_id)) is not None}
    barred = _find_sender_holds(query, view, holds, now)
    if query.stay_at is not None and (choice := _stay(query, query.stay_at, view, holds, closed | barred, now)):
        return choice
    if barred:
        avoid = (*query.avoid, *barred)
        if any(run.may_be_spam for run in barred.values()):
            query = replace(query, avoid=(*avoid, *(edge.hop for edge in view.exits if edge.cost >= BACKUP_COST)))
        else:
            query = replace(query, avoid=avoid, refused_by=(*query.refused_by, *barred))
    edge, rule = choose(query)
    return _wait_for(barred or closed) if edge is None and rule in DEAD_ENDS and (barred or closed) else (edge, rule)


def _find_sender_holds(query: RouteQuery, view: ClassView, holds: HeldExits, now: float) -> dict[Hop, Run]:
    """Return the usable exits that are held for the sender of a message, and are not due to be tested."""
    if query.sender is None:
        return {}
    usable = [edge.hop for edge in view.exits if edge.usable]
    runs = {hop: holds.find_hold(hop, query.class_id, query.sender) for hop in usable}
    barred = {
        hop: run
        for hop, run in runs.items()
        if run is not None and now < run.pause.until and not holds.refuses(hop, query.class_id)
    }
    return barred if len(barred) < len(usable) else {hop: run for hop, run in barred.items() if run.firm}


def _stay(
    query: RouteQuery, hop: Hop, view: ClassView, holds: HeldExits, closed: dict[Hop, Run], now: float
) -> Choice | None:
    """Send a message to the exit that has objected to it, or let it wait. Return None if it may use any exit now.

    It may if the operator has removed or drained the exit, or if other mail has shown that an unexplained refusal was
    not about the message. A verdict on a recipient or the size also does not make mail wait for an exit that is down.
    """
    run = holds.find_hold(hop, query.class_id, query.sender)
    cleared = run is not None and run.firm and (holds.refuses(hop, query.class_id) or not run.may_be_spam)
    if cleared and query.about is About.UNKNOWN:
        return None
    if hop in closed:
        return _wait_for({hop: closed[hop]})
    edge = next((edge for edge in view.exits if edge.hop == hop), None)
    if edge is None or edge.breaker.state is HopState.DRAINING:
        return None
    if not edge.open:
        if query.about in (About.RECIPIENT, About.SIZE):
            return None
        words = f"{EXITS_REFUSE}: it waits for {hop.id}, which has objected to it and is {edge.breaker.state} now"
        return None, Obstacle(words, WaitReason.EXITS_REFUSE)
    if hop in query.avoid:
        return None, BACKING_OFF
    return (edge, STAYS) if edge.free_slots(now) > 0 else (None, NO_SLOT)


def _wait_for(runs: dict[Hop, Run]) -> Choice:
    """Let a message wait for held exits, and remember that it has to be woken when one of the holds ends."""
    for run in runs.values():
        run.kept_mail = True
    hop, run = next(iter(runs.items()))
    return None, Obstacle(f"{EXITS_REFUSE}: {hop.id} said: {run.cause}", WaitReason.EXITS_REFUSE)
