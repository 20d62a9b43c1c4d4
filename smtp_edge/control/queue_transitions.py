"""Computes the new state of a queued delivery after an operator's queue command. This module does no I/O.

order     of                             becomes
hold      anything not under way         held, with the order's hold beside any others
release   held                           without one hold, and queued if that was its last
retry     deferred, waiting              due now; attempts and times go on from where they are
bounce    anything not under way         failed, and reported to the sender as the sender wishes
remove    anything not under way         failed, reported to nobody: the operator takes the responsibility
move      anything not under way         the same in another class, where it stays; due now unless it is held
requeue   anything not under way         replaced by a message that is rewritten and signed again (`requeue`)

A stop or a limit releases only its own hold. An operator releases the selected hold or else the latest one, and during
a stop only the operator's. Every order leaves a note in the history with the operator's name. A delivery in doubt stays
in doubt. Recipients that are not selected are split off, and stay as they were.
"""

import enum
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import datetime

from router.binding import RouteHosts
from router.value import replace
from smtp_edge.core.dispatch.dsn import Reporting
from smtp_edge.core.dispatch.settle.settlement import plan_parking
from smtp_edge.core.hooks import Hooks
from smtp_edge.core.queue.classify import plan_split
from smtp_edge.core.queue.entry import Claim, DeliveryState, HistoryNote, OperatorDecision, Settlement, plan_state
from smtp_edge.core.queue.history_events import (
    HistoryEvent,
)
from smtp_edge.core.queue.restriction import UNRESTRICTED, Restriction
from smtp_edge.core.queue.search.selection import Selection
from smtp_edge.core.queue.wait import BY_OPERATOR, Hold, Holder, Wait

RETURNED = "returned by the administrator of this relay"
RETURNED_STATUS = "5.3.0"
"""The status code for mail that an operator bounces: other or undefined mail system status (RFC 3463)."""
NOTES = {
    "hold": HistoryEvent.HELD,
    "release": HistoryEvent.RELEASED,
    "retry": HistoryEvent.RETRIED,
    "bounce": HistoryEvent.BOUNCED,
    "remove": HistoryEvent.REMOVED,
    "move": HistoryEvent.MOVED,
    "requeue": HistoryEvent.RETRIED,
}


class OrderAction(enum.StrEnum):
    """What an operator can do with a delivery in the queue."""

    HOLD = "hold"
    RELEASE = "release"
    RETRY = "retry"
    BOUNCE = "bounce"
    REMOVE = "remove"
    MOVE = "move"
    REQUEUE = "requeue"


TRANSITIONS = tuple(action for action in OrderAction if action is not OrderAction.REQUEUE)
"""The actions that `decide` carries out. A requeue makes a new message instead."""
_WAITS = frozenset({DeliveryState.QUEUED, DeliveryState.DEFERRED, DeliveryState.CLAIMED})
_HELD = frozenset({DeliveryState.HELD})
APPLIES_TO = {
    OrderAction.HOLD: _WAITS | _HELD,
    OrderAction.RELEASE: _HELD,
    OrderAction.RETRY: _WAITS - {DeliveryState.QUEUED},
    OrderAction.BOUNCE: _WAITS | _HELD,
    OrderAction.REMOVE: _WAITS | _HELD,
    OrderAction.MOVE: _WAITS | _HELD,
    OrderAction.REQUEUE: _WAITS | _HELD,
}
"""The states in which each action is possible. CLAIMED means that the delivery waited in memory and was taken out."""


@dataclass(frozen=True, slots=True)
class QueueOrder:
    """An operator's queue command: the action, and the deliveries to which it applies."""

    action: OrderAction
    selection: Selection
    by: str
    reason: str = ""
    """The operator's reason. For a bounce, it is shown to the sender."""
    class_id: str = ""
    """The destination class to which the deliveries are moved, if the action is a move to another class."""
    hop: str = ""
    """The hop id of the peer, for a move to a peer."""
    all: bool = False
    """Whether the operator has confirmed that the command applies to the whole queue, or to a plan of it."""
    dry_run: bool = False
    count_only: bool = False
    """Whether a dry run may leave out the keys of the deliveries, so that it need not read a large queue."""
    has_more: bool = False
    """Whether the order is a batch of a plan, and further batches follow."""
    unanswered: bool = False
    """Whether a retry also ends the attempts that a smart host leaves unanswered."""
    keeps_route: Callable[[Claim], bool] = lambda _claim: True
    """Returns False for a delivery that the target of a move would route differently. Such a delivery stays here."""
    hold: Hold | None = None
    """The hold of the stop or limit that gives the order. None if an operator does."""

    @property
    def signature(self) -> str:
        """Who has given the order, and why."""
        return f"by {self.by}: {self.reason}" if self.reason else f"by {self.by}"

    def build_note(self, at: datetime) -> HistoryNote:
        """Build the line that records this order in a message's history."""
        detail = self.signature
        if self.class_id:
            detail = f"to {self.class_id} {detail}"
        return HistoryNote(at, NOTES[self.action.value], detail=detail)


def applies(action: OrderAction, state: DeliveryState, holds: Sequence[Hold], own: Hold | None = None) -> bool:
    """Return True if an action fits a delivery with this state and these holds. `own` is as `QueueOrder.hold`."""
    return state in APPLIES_TO[action] and not (action is OrderAction.HOLD and (own or BY_OPERATOR) in holds)


def plan_release(order: QueueOrder, claim: Claim, hooks: Hooks) -> Wait | None:
    """Return the record of a held delivery after a release, or None if it has no hold that the release may remove.

    Held mail of a stopped sender gets the hold of the stop now, so that it does not count as released. An operator
    cannot release its quarantine or the hold of its limit, because `sender resume` would then send the mail unseen.
    """
    wait = claim.delivery.wait
    stops = [hold for hold in hooks.find_holds(claim.entry) if hold.holder is Holder.STOP]
    named = order.selection.hold
    holds = [hold for hold in wait.holds if named is None or _is_meant(hold, named)]
    permitted = [hold for hold in holds if hold == BY_OPERATOR or not stops]
    own = order.hold or next(reversed(permitted), None)
    return wait.release(own).hold(stops) if own is not None and own in wait.holds else None


def change_holds(order: QueueOrder, wait: Wait) -> Wait | None:
    """Return the record after an operator's hold or release while no sender is stopped, or None to ask `decide`."""
    if order.action is OrderAction.HOLD:
        return None if BY_OPERATOR in wait.holds else _add_hold(order, wait)
    return wait.release(wait.holds[0]) if len(wait.holds) == 1 else None


def decide(
    order: QueueOrder,
    claim: Claim,
    at: datetime,
    reporting: Reporting,
    hooks: Hooks,
    target: Restriction = UNRESTRICTED,
    route: RouteHosts | None = None,
) -> OperatorDecision | None:
    """Return the new state of a delivery, or None if the order does not apply.

    `target` and `route` are those of a move's class.
    """
    before = claim.delivery.state
    wait = claim.delivery.wait
    note = order.build_note(at)
    if not applies(order.action, before, wait.holds, order.hold):
        return None
    selected, others = order.selection.divide(claim)
    division = None
    if others:
        division = plan_split(claim, [selected, others])
        claim = claim.narrow(selected)
    match order.action:
        case OrderAction.HOLD:
            settlement = plan_state(claim, DeliveryState.HELD, note, _add_hold(order, wait))
        case OrderAction.RELEASE:
            released = plan_release(order, claim, hooks)
            if released is None:
                return None
            settlement = plan_state(claim, DeliveryState.QUEUED, note, released)
        case OrderAction.RETRY:
            settlement = replace(plan_state(claim, DeliveryState.DEFERRED, note), next_attempt_at=at)
        case OrderAction.BOUNCE:  # as if a next hop had refused it permanently
            reason = order.reason or RETURNED
            settlement = plan_parking(
                claim, reason, for_good=RETURNED_STATUS, notes=(note,), next_attempt_at=at, reporting=reporting, at=at
            )
        case OrderAction.REMOVE:
            settlement = plan_state(claim, DeliveryState.FAILED, note)
        case OrderAction.MOVE if order.hop:  # the delivery is only divided here, and then handed over
            settlement = replace(plan_state(claim, DeliveryState.QUEUED, note), notes=())
        case OrderAction.MOVE:
            moved_by = reporting.reporter.node_id
            freed = replace(wait, chosen_class=order.class_id, binding=target.binding, bound_by=moved_by, named=())
            freed = replace(freed, route=route, routed_by=moved_by if route is not None else "")
            moved = plan_state(claim, DeliveryState.DEFERRED, note, freed)
            due_at = None if wait.holds else at
            settlement = replace(moved, next_attempt_at=due_at, class_id=order.class_id, policy=target.policy)
        case OrderAction.REQUEUE:
            raise ValueError("a requeue needs the sinks, so `QueueCommands` plans it")
    return OperatorDecision(before, _explain(settlement, claim, note, hooks), division)


def _explain(settlement: Settlement, claim: Claim, note: HistoryNote, hooks: Hooks) -> Settlement:
    """Give an order as the last reply of a delivery that it ends. Add the sinks' reports on an end or a hold."""
    explained = replace(settlement, reply=note.describe_order())
    if settlement.state.final:
        settlement = replace(explained, ordered_by=note.detail)
    if hooks.settling and (settlement.state.final or note.event == HistoryEvent.HELD):
        settlement = replace(settlement, reports=hooks.complete(claim, explained, note.at).reports)
    return settlement


def _add_hold(order: QueueOrder, wait: Wait) -> Wait:
    if order.hold is not None:
        return wait.hold([order.hold])
    return replace(wait.hold([BY_OPERATOR]), held_by=order.signature)


def _is_meant(hold: Hold, named: Hold) -> bool:
    """Return True if a hold is one that a selection names (see `Selection.hold`)."""
    return hold.holder is named.holder and named.name in ("", hold.name)
