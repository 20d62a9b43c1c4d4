"""Builds the answer of `smtpmesh why`, which explains why a message is still in the queue.

The answer gives the reason for the delay, what happens next, and what must change before each next hop can get the
message. This module does no I/O.
"""

import re
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import NamedTuple

from router.class_ids import split_class_id
from router.decision import CandidateVerdict, HopKind, HopState
from router.explain.reports import Candidate, Decision, RouteRow
from router.hop_ids import name_hop
from router.waiting import WaitReason
from smtp_edge.admin.responses import convert
from smtp_edge.admin.wording import describe_backlog, describe_overflow, is_stopped
from smtp_edge.base.monitoring.amounts import duration
from smtp_edge.config.own_classes import EVENTS_CLASS, EXPANSION
from smtp_edge.core.dispatch.queue_position import AFTER_ATTEMPT, EARLIER, QueuePosition
from smtp_edge.core.queue.entry import Claim, DeliveryState, EndKind, HistoryNote, MessageHistory, QueuedDelivery
from smtp_edge.core.queue.history_events import HistoryEvent, add_reading
from smtp_edge.core.queue.search.selection import Damaged
from smtp_edge.core.queue.wait import BY_OPERATOR, SINK_FAILURES_MAX, Hold, Holder, MissedByRemoval
from smtpmesh.admin.v1 import admin_pb2 as pb

FINISHED = "nothing: this node has finished with it"
ATTEMPTS = (HistoryEvent.ATTEMPT, HistoryEvent.RELAYED)
ORDERS = (HistoryEvent.HELD, HistoryEvent.RELEASED)
NEEDS = {
    CandidateVerdict.CHOSEN: "",
    CandidateVerdict.OUTRANKED: "its turn",
    CandidateVerdict.NO_GAIN: "to be a quicker way out than those in use",
    CandidateVerdict.NO_SLOT: "room for another message",
    CandidateVerdict.NO_ROOM: "room for another message",
    CandidateVerdict.EDGE_DOWN: "to answer the next probe",
    CandidateVerdict.IN_TRACE: "nothing helps",
    CandidateVerdict.BACKING_OFF: "a short pause",
    CandidateVerdict.REFUSING: "to take such mail again",
    CandidateVerdict.POLICY: "another route, or another policy of this one",
    CandidateVerdict.NO_PATH: "a path to a host of the route that does not lead back here",
    CandidateVerdict.NO_TRANSIT: "to accept mail for other nodes again",
    CandidateVerdict.DRAINING: "the end of its drain (`smtpmesh host undrain`)",
    CandidateVerdict.STANDBY: "that this node reaches none of its direct users",
    CandidateVerdict.RESERVE: "that no other path works",
    CandidateVerdict.PINNED_ELSEWHERE: "the end of the pin (`smtpmesh unpin`)",
    CandidateVerdict.NOT_DUE: "the time of the next attempt",
}
"""For each verdict of the router on a next hop, a text that says what must change before the hop gets the message."""
NEEDS_BY_STATE = {
    HopState.DOWN: NEEDS[CandidateVerdict.EDGE_DOWN],
    HopState.REFUSING: NEEDS[CandidateVerdict.REFUSING],
    HopState.HANGING: "to answer in time again",
    HopState.OUT_OF_QUOTA: "time for its quota to renew, or higher `limits`",
}
"""What a hop with a fault needs, whether or not it is being tested at this moment."""
OF_MOMENT = (
    CandidateVerdict.CHOSEN,
    CandidateVerdict.OUTRANKED,
    CandidateVerdict.NO_SLOT,
    CandidateVerdict.NO_ROOM,
    CandidateVerdict.EDGE_DOWN,
    CandidateVerdict.BACKING_OFF,
)
"""The verdicts that a hop with a fault gets by turns, between its tests and during them."""


@dataclass(frozen=True, slots=True)
class DeliveryContext:
    """The facts about the running node that are needed to explain why one delivery is still in the queue."""

    at: datetime
    position: QueuePosition | None
    """Where the delivery waits, and why. None if it is only on disk, and nothing keeps the node from sending it."""
    decision: Decision | None
    """What the router would decide if the delivery were attempted now. None if the delivery is not to be routed."""
    in_memory: int
    """How many deliveries of this delivery's destination class the dispatcher has in memory."""
    expanders: tuple[str, ...] = ()
    """The names of the sinks (plug-ins) that would expand the delivery's mailing list or alias into recipients."""
    routers: tuple[str, ...] = ()
    """The names of the sinks that may choose the next hop in place of the router."""
    has_named_hops: bool = False
    """Whether the delivery may use only the hops that somebody has named for it."""
    cause: str = ""
    """The hosts for which the delivery waits, with their faults."""
    hosts: Mapping[str, str] = field(default_factory=dict)
    """The hosts that the delivery may use at any node, by hop id, each with its fault or an empty string."""
    paths: tuple[str, ...] = ()
    """The paths through other nodes to its named hosts."""
    provider: str = ""
    """The provider that its header demands, if it is bound to that provider's hosts."""
    is_inherited: bool = False
    """Whether another node has bound it, so that the tables, sinks and routes of this one do not free it."""
    full_lines: str = ""
    """The words for the lines to its next hops that have long been full."""

    @property
    def expander(self) -> str:
        """A phrase for the operator, such as `sink aliases`, that names the sinks that expand the list or alias."""
        return f"sink {' or '.join(self.expanders)}" if self.expanders else "a sink that is no longer bound"


class _Explanation(NamedTuple):
    """The two texts with which `smtpmesh why` explains a delivery."""

    answer: str
    """Why the delivery is in its present state."""
    next: str
    """What happens to the delivery next."""


def sample_deliveries(history: MessageHistory, count_max: int) -> MessageHistory:
    """Return a message with at most `count_max` of its deliveries, or with all if that is 0.

    Unfinished deliveries are preferred. States and classes take turns, so that a rare one is not crowded out.
    """
    if not count_max:
        return history
    seen = Counter[tuple[DeliveryState, str]]()
    ranks = []
    for number, delivery in enumerate(history.deliveries):
        kind = delivery.state, delivery.class_id
        seen[kind] += 1
        ranks.append((delivery.state.final, seen[kind], number))
    chosen = sorted(number for *_, number in sorted(ranks)[:count_max])
    return replace(history, deliveries=tuple(history.deliveries[number] for number in chosen))


def explain_delivery(history: MessageHistory, delivery: QueuedDelivery, context: DeliveryContext) -> pb.DeliveryReason:
    """Explain to an operator why one delivery of a message is in its current state, and what happens next.

    `history` has only the rows that are about the delivery's recipients.
    """
    answer, following = _explain(history, delivery, context)
    shown = convert.convert_delivery(Claim(history.entry, delivery, 0), context.position)
    shown.cause = context.cause
    if delivery.state is DeliveryState.DEFERRED and delivery.wait.reason in AFTER_ATTEMPT:
        fault, separator, _ = context.cause.partition(EARLIER)
        answer = fault + separator + answer if separator else answer
    elif context.cause:
        answer = context.cause + _describe_refusal(delivery)
    if context.full_lines:
        answer += f"; {context.full_lines}"
    if (remark := _find_remark(history, delivery)) not in answer:
        answer += f"; the sink adds: {remark}"
    reason = pb.DeliveryReason(delivery=shown, answer=answer, next=following)
    if delivery.wait.may_need_requeue and not delivery.state.final:
        reason.next += f"; after a change to `rewrite` or `dkim`, run `smtpmesh queue requeue {delivery.queue_id}`"
    if context.decision is not None:
        row = RouteRow(delivery.class_id, (), context.decision, 1)  # at least this delivery waits
        reason.site = context.decision.site
        reason.route.CopyFrom(convert.convert_row(row))
        reason.routed_by.extend(context.routers)
        reason.needs.extend(_list_needs(context.decision, context, is_stopped=_is_stopped(reason.route, context)))
        reason.needs.extend(_list_needs_elsewhere(context.decision, context))
        if context.has_named_hops:
            reason.next += f"; {_describe_named(context)}"
        if context.is_inherited and not context.provider and delivery.class_id != EVENTS_CLASS:
            move = f"smtpmesh queue move {delivery.queue_id} --to-class {split_class_id(delivery.class_id)[0]}"
            reason.next += f"; it keeps to the rules of its first node until `{move}` applies those of this one"
        is_in_backlog = delivery.state is DeliveryState.QUEUED or (
            context.position and context.position.stage == "waiting"
        )
        if is_in_backlog:
            outlook = describe_backlog(reason.route), describe_overflow(reason.route)
            reason.next = "; ".join([reason.next, *filter(None, outlook)])
    return reason


def _find_remark(history: MessageHistory, delivery: QueuedDelivery) -> str:
    """Return what a sink has told the operator at a delivery's last attempt, or an empty string."""
    attempts = (note for note in reversed(history.notes) if note.event in ATTEMPTS and note.hop == delivery.last_hop)
    return next((note.facts.remark for note in attempts), "")


def explain_ending(history: MessageHistory, delivery: QueuedDelivery, note: HistoryNote) -> pb.DeliveryReason:
    """Explain recipients that the line `note` has ended apart from their delivery."""
    shown = convert.convert_delivery(Claim(history.entry, delivery, 0), None)
    joiner = "to" if delivery.state is DeliveryState.RELAYED else "at"
    where = f" {joiner} {_name_last_hop(note.hop)}" if note.hop else ""
    reply = add_reading(delivery.wait.reply, note.facts.reading)
    answer = f"{delivery.state.value}{where} at {convert.convert_time(note.at)}: {reply}"
    return pb.DeliveryReason(delivery=shown, answer=answer, next=FINISHED)


def _name_last_hop(hop_id: str) -> str:
    return re.sub(f"^{HopKind.SMART_HOST.value}:", "smart host ", hop_id)


def explain_damage(item: Damaged) -> pb.DeliveryReason:
    """Explain to an operator that a delivery's stored data is damaged, and how to fix that."""
    fix = f"`smtpmesh queue retry {item.queue_id}`, or delete it with `smtpmesh queue remove {item.queue_id}`"
    return pb.DeliveryReason(
        delivery=pb.QueuedDelivery(
            queue_id=item.queue_id, copy=item.copy, class_id=item.class_id, state="damaged", reason=item.reason
        ),
        answer=f"it is damaged and cannot be delivered: {item.reason}",
        next=f"nothing until you restore what is missing and run {fix}",
    )


def _describe_named(context: DeliveryContext) -> str:
    """Say why a delivery may use only certain hops, and by which paths it gets there."""
    text = "it may use only the hops that its route, a transport table, a sink or `queue move` has named"
    if context.provider:
        text = f"its header has fields for {context.provider}, so it uses no other host until `queue move --to-class`"
    return f"{text}; its path is {', or '.join(context.paths)}" if context.paths else text


def _is_stopped(route: pb.RouteEntry, context: DeliveryContext) -> bool:
    return is_stopped(route) and not route.pinned_to and all(context.hosts.values())


def _list_needs(decision: Decision, context: DeliveryContext, *, is_stopped: bool) -> Iterator[pb.HopNeed]:
    """Yield the needs of the next hops that a delivery may use. With `is_stopped`, none of its hosts works."""
    for candidate in decision.candidates:
        hop = candidate.hop
        may_relay = hop.kind is HopKind.PEER and not context.has_named_hops
        is_chosen = candidate.verdict is CandidateVerdict.CHOSEN
        if context.position is not None and context.position.hop == hop.id:
            yield pb.HopNeed(hop=hop.id, label=candidate.label, need="to answer: the message is being sent there")
        elif may_relay and candidate.usable and is_stopped:
            yield pb.HopNeed(hop=hop.id, label=candidate.label, need="a host of the route that takes mail")
        elif may_relay or is_chosen or hop.id in context.hosts:
            yield describe_need(candidate)


def _list_needs_elsewhere(decision: Decision, context: DeliveryContext) -> Iterator[pb.HopNeed]:
    """Yield the needs of a delivery's faulty hosts at other nodes."""
    own = {candidate.hop.id for candidate in decision.candidates}
    for hop_id, fault in context.hosts.items():
        if fault and hop_id not in own:
            yield pb.HopNeed(hop=hop_id, label=name_hop(hop_id), need=f"to take mail again: {fault}")


def describe_need(candidate: Candidate) -> pb.HopNeed:
    """Return a text that says what must change before a next hop gets the message.

    The text is empty for the hop that would get the message now.
    """
    verdict = candidate.verdict
    need = NEEDS[verdict]
    if verdict in OF_MOMENT:
        need = NEEDS_BY_STATE.get(candidate.state, need)
    repeats_need = verdict in (CandidateVerdict.NO_GAIN, CandidateVerdict.NO_PATH)
    if need and candidate.reason and not repeats_need:
        need = f"{need}: {candidate.reason}"
    return pb.HopNeed(hop=candidate.hop.id, label=candidate.label, need=need)


def _explain(history: MessageHistory, delivery: QueuedDelivery, context: DeliveryContext) -> _Explanation:
    """Explain a delivery according to its state."""
    if context.position is not None and context.position.is_blocked:
        return _Explanation(context.position.reason, "it is sent as soon as that changes; see `smtpmesh health`")
    if delivery.class_id == EXPANSION and not delivery.state.final:
        return _explain_expansion(history, delivery, context)
    match delivery.state:
        case DeliveryState.HELD:
            return _Explanation(_explain_hold(history, delivery), f"nothing, until {_name_releases(delivery)}")
        case DeliveryState.DEFERRED:
            return _Explanation(_explain_deferral(delivery), _explain_next(history, delivery, context))
        case DeliveryState.QUEUED:
            text = f"it is on disk: {context.in_memory} deliveries of its route are in memory before it"
            return _Explanation(text, "it is loaded when there is room in memory, the oldest first")
        case DeliveryState.CLAIMED:
            return _explain_claim(context)
        case DeliveryState.RELAYED | DeliveryState.FAILED | DeliveryState.EXPIRED:
            return _Explanation(_explain_end(history, delivery), FINISHED)


def _explain_expansion(history: MessageHistory, delivery: QueuedDelivery, context: DeliveryContext) -> _Explanation:
    """Explain a delivery to a list or an alias whose sink has not named the recipients yet."""
    asked = f"{context.expander} has to name the recipients of this list or alias"
    match delivery.state:
        case DeliveryState.HELD:
            fix = f"repair the sink, then run `smtpmesh queue release {delivery.queue_id}`"
            return _Explanation(f"{asked}; {_explain_hold(history, delivery, ':')}", f"nothing by itself: {fix}")
        case DeliveryState.DEFERRED if delivery.attempts:
            when = f"it is asked again {_describe_due_time(delivery, context.at)}"
            left = f"after {SINK_FAILURES_MAX} failures the message is held for an operator"
            times = "once" if delivery.attempts == 1 else f"{delivery.attempts} times"
            return _Explanation(
                f"{asked}; it was asked {times}: {delivery.wait.summary or 'no answer'}", f"{when}; {left}"
            )
        case DeliveryState.DEFERRED:
            why = f"; {delivery.wait.summary}" if delivery.wait.summary else ""
            return _Explanation(asked + why, f"it is asked {_describe_due_time(delivery, context.at)}")
        case DeliveryState.CLAIMED if context.position is not None and context.position.stage == "resting":
            return _Explanation(f"{asked}; it was asked {context.position.for_s:.0f} s ago", "its answer decides")
        case DeliveryState.CLAIMED if context.position is not None:
            return _Explanation(f"{asked}; {context.position.reason}", "the sink is asked after the messages before it")
        case _:
            return _Explanation(f"{asked}; the message is on disk", "it is loaded when there is room in memory")


def _name_releases(delivery: QueuedDelivery) -> str:
    """Name the commands that end the holds of a delivery."""
    holds = delivery.wait.holds
    orders = [_name_sender_order(hold) for hold in holds if hold.holder is Holder.STOP]
    if len(orders) < len(holds):
        orders.append(f"queue release {delivery.queue_id}")
    return " and ".join(f"`smtpmesh {order}`" for order in orders)


def _name_sender_order(hold: Hold) -> str:
    verb = "release" if isinstance(hold, MissedByRemoval) else "resume"
    return f"sender {verb} {hold.name.removeprefix('sender:')}"


def _explain_hold(history: MessageHistory, delivery: QueuedDelivery, separator: str = "") -> str:
    """Quote the line of history about a delivery's hold, or list its holds if no line is certain to tell all."""
    wait = delivery.wait
    explained = (note for note in history.notes if note.event in ORDERS and note.detail)
    orders = [note for note in explained if not (note.cause or note.has_own_reply)]
    if wait.held_by:
        orders = [note for note in orders if (note.event, note.detail) == (HistoryEvent.HELD, wait.held_by)]
    if any(isinstance(hold, MissedByRemoval) for hold in wait.holds):  # its line says that the sender is stopped
        orders = []
    if not orders or orders[-1].event == HistoryEvent.RELEASED or len(wait.holds) > 1:
        words = wait.describe_holds()
        return f"it is {words}" if wait.held_by and wait.holds[0] == BY_OPERATOR else f"it is held: {words}"
    return f"it is held since {convert.convert_time(orders[-1].at)}{separator} {orders[-1].detail}"


def _describe_refusal(delivery: QueuedDelivery) -> str:
    """Return the clauses that say what follows from a delivery's last refusal, each after a semicolon."""
    note = delivery.wait.refusal
    if note is None:
        return ""
    text = "; it does not bounce while the host refuses other mail too" if note.in_run else ""
    if note.stay_at:
        text += f"; it is retried only at {name_hop(note.stay_at)}"
        text += ", which has refused its content before" if note.about is not note.reading.about else ""
    return text


def _explain_deferral(delivery: QueuedDelivery) -> str:
    """Say how the last attempt of a deferred delivery ended, and what limits its next one."""
    last = (delivery.wait.describe() or "no reply") + _describe_refusal(delivery)
    if not delivery.attempts or delivery.wait.reason is WaitReason.EXITS_REFUSE:
        return f"no next hop has accepted it: {last}"
    if not (delivery.wait.reason or delivery.last_hop):
        return f"another node handed it over after attempt {delivery.attempts}, and the next one is not due yet"
    where = f" at {name_hop(delivery.last_hop)}" if delivery.last_hop else ""
    doubt = f"; {name_hop(delivery.in_doubt_hop)} may have it already" if delivery.in_doubt_hop else ""
    return f"attempt {delivery.attempts}{where} ended with: {last}{doubt}"


def _explain_next(history: MessageHistory, delivery: QueuedDelivery, context: DeliveryContext) -> str:
    """Say when a deferred delivery is retried, and when it expires."""
    when = _describe_due_time(delivery, context.at)
    lifetime_left_s = (history.entry.expires_at - context.at).total_seconds()
    after = (
        f"; returned to the sender after {duration(lifetime_left_s)}"
        if lifetime_left_s > 0
        else "; then it expires and is returned to the sender"
    )
    may_be_woken = context.decision is not None and not delivery.wait.is_at_floor
    sooner = ", or as soon as a next hop of its route recovers" if may_be_woken else ""
    return f"retry {when}{sooner}{after}"


def _describe_due_time(delivery: QueuedDelivery, at: datetime) -> str:
    due_at = delivery.next_attempt_at
    return "now" if due_at is None or due_at <= at else f"in {duration((due_at - at).total_seconds())}"


def _explain_claim(context: DeliveryContext) -> _Explanation:
    """Explain a delivery that the dispatcher has in memory."""
    position = context.position
    if position is None:
        return _Explanation("an attempt is beginning or ending at this moment", "ask again")
    match position.stage:
        case "attempted":
            return _Explanation(
                f"{position.reason}, for {position.for_s:.1f} s",
                "its reply decides; without one, the message stays queued and is retried",
            )
        case "resting":
            return _Explanation(position.reason, "it is routed again in a moment")
        case _:
            return _Explanation(position.reason, "it is sent as soon as a next hop can take it")


def _explain_end(history: MessageHistory, delivery: QueuedDelivery) -> str:
    """Say how, where and when a finished delivery ended."""
    if convert.name_departure(delivery):
        return f"it was {delivery.wait.summary}; `smtpmesh find --id {delivery.queue_id}` shows what became of it"
    ending = delivery.ending
    when = f" at {convert.convert_time(ending.at)}" if ending and ending.at else ""
    if ending and ending.ordered_by:
        return f"{ending.kind}{when} {ending.ordered_by}"
    hop = _name_last_hop(delivery.last_hop)
    where = f" to {hop}" if hop and delivery.state is DeliveryState.RELAYED else ""
    readings = (note.facts.reading for note in reversed(history.notes) if note.reply == delivery.wait.reply)
    last_reply = add_reading(delivery.wait.summary or "no reply", next(readings, ""))
    is_removed = ending is not None and ending.kind is EndKind.REMOVED
    return f"{EndKind.REMOVED if is_removed else delivery.state}{where}{when}: {last_reply}"
