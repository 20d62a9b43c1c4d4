"""Keeps a message with the exit that has objected to it, and says when mail waits for held exits. It does no I/O."""

from __future__ import annotations

from router.choice.eligible import Eligible, Exclusion, find_sender_holds, is_ordered
from router.choice.forwarding import Choice
from router.choice.held_exits import HeldExits
from router.decision import Hop, HopState, Rule
from router.reading import About
from router.refusals import Run
from router.waiting import BACKING_OFF, EXITS_REFUSE, NO_SLOT, OVER_QUOTA, Obstacle, WaitReason


def choose_same_exit(case: Eligible, hop: Hop, holds: HeldExits) -> Choice | None:
    """Send a message to the exit that has objected to it, or let it wait. Return None if it may use any exit now.

    It may if the operator has removed or drained the exit, or if other mail has shown that an unexplained refusal was
    not about the message. A verdict on a recipient or the size also does not make mail wait for an exit that is down.
    """
    query = case.query
    if query.peers_only or is_ordered(query, case.view, case.now):
        return None
    run = holds.find_hold(hop, query.class_id, query.sender)
    cleared = run is not None and run.firm and (holds.refuses(hop, query.class_id) or not run.may_be_spam)
    if cleared and query.about is About.UNKNOWN:
        return None
    if hop in (held := _find_held(case, holds)):
        return None, _wait_for({hop: held[hop]})
    link = next((link for link in case.view.exits if link.hop == hop), None)
    if link is None or link.breaker.state is HopState.DRAINING:
        return None
    if not link.open:
        if query.about in (About.RECIPIENT, About.SIZE):
            return None
        words = f"{EXITS_REFUSE}: it waits for {hop.id}, which has objected to it and is {link.breaker.state} now"
        return None, Obstacle(words, WaitReason.EXITS_REFUSE)
    if hop in query.avoid:
        return None, BACKING_OFF
    if case.excluded.get(hop) is Exclusion.QUOTA:
        return None, OVER_QUOTA
    is_free = link.free_slots(case.now) > 0 and case.excluded.get(hop) is not Exclusion.UNCONFIRMED
    return (link, Rule.STAYS) if is_free else (None, NO_SLOT)


def blame_holds(case: Eligible, obstacle: Obstacle, holds: HeldExits) -> Obstacle:
    """Return the refusal for which exits are held, if that is why a message has no hop; otherwise `obstacle`."""
    dead_ends = WaitReason.BACKING_OFF, WaitReason.EVERY_WAY_BACK, WaitReason.NO_PATH, WaitReason.TOO_MANY_HOPS
    if obstacle.reason not in dead_ends or case.query.peers_only or is_ordered(case.query, case.view, case.now):
        return obstacle
    held = _find_held(case, holds)
    return _wait_for(held) if held else obstacle


def _find_held(case: Eligible, holds: HeldExits) -> dict[Hop, Run]:
    """Return the exits that are held for the sender of a message, and then those that are held for everybody."""
    runs = {hop: holds.find_hold(hop, case.query.class_id) for hop in case.view.refusing}
    closed = {hop: run for hop, run in runs.items() if run is not None}
    return find_sender_holds(case.query, case.view, holds, case.now) | closed


def _wait_for(runs: dict[Hop, Run]) -> Obstacle:
    """Let a message wait for held exits, and remember that it has to be woken when one of the holds ends."""
    for run in runs.values():
        run.kept_mail = True
    hop, run = next(iter(runs.items()))
    return Obstacle(f"{EXITS_REFUSE}: {hop.id} said: {run.cause}", WaitReason.EXITS_REFUSE)
