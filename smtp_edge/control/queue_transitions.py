"""Computes the new state of a queued delivery after an operator's queue command. This module does no I/O.

order     of                             becomes
hold      queued, deferred, waiting      held, until it is released
release   held                           queued
retry     deferred, waiting              due now; attempts and times go on from where they are
bounce    anything not under way         failed, and reported to the sender as the sender wishes
remove    anything not under way         failed, reported to nobody: the operator takes the responsibility
move      anything not under way         the same in another class, due now (held stays held)

Every order leaves a note in the history with the operator's name. A delivery in doubt stays in doubt.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass, replace
from datetime import datetime

from smtp_edge.core.dispatch.dsn import Reporting
from smtp_edge.core.dispatch.settle.settlement import plan_parking
from smtp_edge.core.hooks import Hooks
from smtp_edge.core.queue.entry import Claim, DeliveryState, HistoryNote, OperatorDecision, Settlement

RETURNED = "returned by the administrator of this relay"
RETURNED_STATUS = "5.3.0"
"""The status code for mail that an operator bounces: other or undefined mail system status (RFC 3463)."""
NOTES = {
    "hold": "held",
    "release": "released",
    "retry": "retried",
    "bounce": "bounced",
    "remove": "removed",
    "move": "moved",
}


class OrderAction(enum.StrEnum):
    """What an operator can do with a delivery in the queue."""

    HOLD = "hold"
    RELEASE = "release"
    RETRY = "retry"
    BOUNCE = "bounce"
    REMOVE = "remove"
    MOVE = "move"


_WAITS = frozenset({DeliveryState.QUEUED, DeliveryState.DEFERRED, DeliveryState.CLAIMED})
_HELD = frozenset({DeliveryState.HELD})
APPLIES_TO = {
    OrderAction.HOLD: _WAITS,
    OrderAction.RELEASE: _HELD,
    OrderAction.RETRY: _WAITS - {DeliveryState.QUEUED},
    OrderAction.BOUNCE: _WAITS | _HELD,
    OrderAction.REMOVE: _WAITS | _HELD,
    OrderAction.MOVE: _WAITS | _HELD,
}
"""The states in which each action is possible. CLAIMED means that the delivery waited in memory and was taken out."""


@dataclass(frozen=True, slots=True)
class QueueTransition:
    """An operator's action on a queued delivery, with its time, its reason and, for a move, its target."""

    action: OrderAction
    by: str
    at: datetime
    reason: str = ""
    """The operator's reason. For a bounce, it is shown to the sender."""
    class_id: str = ""
    """The class to move the delivery to."""
    reply: str | None = None
    """The text that replaces the delivery's last reply. None keeps it."""

    @property
    def note(self) -> HistoryNote:
        """The text that records this action in the message's history."""
        detail = f"by {self.by}{f': {self.reason}' if self.reason else ''}"
        if self.class_id:
            detail = f"to {self.class_id} {detail}"
        return HistoryNote(self.at, NOTES[self.action.value], detail=detail)


def decide(transition: QueueTransition, claim: Claim, reporting: Reporting, hooks: Hooks) -> OperatorDecision | None:
    """Return the new state of a delivery, or None if the order does not apply to its current state."""
    before = claim.delivery.state
    if before not in APPLIES_TO[transition.action]:
        return None
    settlement = _settle(transition, claim, reporting)
    if hooks.settling and (settlement.state.final or transition.action is OrderAction.HOLD):
        explained = replace(settlement, reply=f"{transition.note.event} {transition.note.detail}")
        settlement = replace(settlement, reports=hooks.complete(claim, explained, transition.at).reports)
    return OperatorDecision(before, settlement)


def _settle(transition: QueueTransition, claim: Claim, reporting: Reporting) -> Settlement:
    match transition.action:
        case OrderAction.HOLD:
            return _end(transition, claim, DeliveryState.HELD)
        case OrderAction.RELEASE:
            return _end(transition, claim, DeliveryState.QUEUED)
        case OrderAction.RETRY:
            return _end(transition, claim, DeliveryState.DEFERRED, next_attempt_at=transition.at)
        case OrderAction.BOUNCE:
            return _bounce(transition, claim, reporting)
        case OrderAction.REMOVE:
            return _end(transition, claim, DeliveryState.FAILED)
        case OrderAction.MOVE:
            held = claim.delivery.state is DeliveryState.HELD
            state = DeliveryState.HELD if held else DeliveryState.DEFERRED
            moved = _end(transition, claim, state, next_attempt_at=None if held else transition.at)
            return replace(moved, class_id=transition.class_id)


def _end(
    transition: QueueTransition, claim: Claim, state: DeliveryState, *, next_attempt_at: datetime | None = None
) -> Settlement:
    delivery = claim.delivery
    return Settlement(
        delivery.queue_id,
        delivery.copy,
        claim.token,
        state,
        next_attempt_at=next_attempt_at,
        reply=delivery.last_reply if transition.reply is None else transition.reply,
        attempted=False,
        in_doubt_hop=delivery.in_doubt_hop,
        delay_notified=delivery.delay_notified,
        notes=(transition.note,),
    )


def _bounce(transition: QueueTransition, claim: Claim, reporting: Reporting) -> Settlement:
    """Bounce the delivery as if a next hop had refused it permanently."""
    return plan_parking(
        claim,
        transition.reason or RETURNED,
        for_good=RETURNED_STATUS,
        notes=(transition.note,),
        next_attempt_at=transition.at,
        reporting=reporting,
        at=transition.at,
    )
