"""Describes a message or refusal that a node has found, in the words of people who ask what became of their mail.

The queue knows states such as "relayed", which may mean delivered, passed to a peer or expanded by a list. These
functions tell them apart with the help of the message's history. They do no I/O.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from typing import NamedTuple

from router.decision import HopKind
from router.hop_ids import name_hop
from router.waiting import WaitReason
from smtp_edge.admin.responses.convert import convert_time, name_departure
from smtp_edge.admin.responses.lateness import explain_lateness
from smtp_edge.base.monitoring.amounts import join_some
from smtp_edge.config.own_classes import EXPANSION
from smtp_edge.core.queue import history_events
from smtp_edge.core.queue.entry import DeliveryState, HistoryNote, QueuedDelivery
from smtp_edge.core.queue.history_events import (
    AdoptionDetail,
    HistoryEvent,
    NoticeDetail,
    RecipientsDetail,
    split_reading,
    strip_credit,
)
from smtp_edge.core.queue.late_outcomes import LateOutcome, Later, list_late_outcomes
from smtp_edge.core.queue.queue_ids import read_time
from smtp_edge.core.queue.search.fates import RecipientStatus, list_divided_attempts, list_fates
from smtp_edge.core.queue.search.query import COPIES_MAX, Status
from smtp_edge.core.queue.sql.finding.messages import FoundMail
from smtp_edge.core.queue.sql.finding.refusals import FoundRefusal
from smtp_edge.core.queue.wait import reword_hold
from smtp_edge.features.canary.record import Outage
from smtpmesh.admin.v1 import admin_pb2 as pb

UNNAMED = "and others"
"""Ends the recipients of an outcome if the history does not name all of them, as in earlier releases."""
DIFFERENT_REPLIES = "the recipients got different replies"
NAMED_MAX = 10
"""The most accepted recipients that one event names."""
EVENTS_MAX = 500
"""The most events of one record. Of a longer history the middle is left out."""
_ENDED_BY_ORDER = {HistoryEvent.REMOVED: Status.REMOVED, HistoryEvent.BOUNCED: Status.BOUNCED}
_PEER = f"{HopKind.PEER.value}:"


class _Shown(NamedTuple):
    """A line of history in the words of `find`."""

    at: datetime
    event: str
    hop: str = ""
    reply: str = ""
    detail: str = ""


def convert_refusal(refusal: FoundRefusal, node_name: str, *, with_events: bool) -> pb.MailRecord:
    """Convert a refusal that the node `node_name` has sent."""
    facts = refusal.facts
    at = convert_time(read_time(refusal.queue_id))
    recipients = [packed[0] for packed in facts.recipients]
    reply = "".join(facts.replies)
    record = pb.MailRecord(
        node_name=node_name,
        queue_id=refusal.queue_id,
        origin=refusal.queue_id,
        received_at=at,
        sender=facts.sender,
        recipients=recipients,
        recipient_count=refusal.recipient_count,
        client=facts.client,
        outcomes=[pb.MailOutcome(status=Status.REFUSED, recipients=recipients, reply=reply, node_name=node_name)],
    )
    if with_events:
        detail = f"at {refusal.stage.upper()}, from {facts.client}"
        record.events.add(at=at, node_name=node_name, event=Status.REFUSED, reply=reply, detail=detail)
    return record


def convert_mail(
    mail: FoundMail,
    node_name: str,
    names: Mapping[str, str],
    *,
    with_events: bool,
    outages: Sequence[Outage] = (),
    members: Sequence[QueuedDelivery] = (),
    find_cause: Callable[[QueuedDelivery], str] = lambda delivery: delivery.wait.cause,
) -> pb.MailRecord:
    """Convert a message of the node `node_name`. `names` has the names of the cluster's nodes by their ids.

    `outages` are the periods in which smart hosts have lost canaries. With `members`, the outcomes and events of other
    deliveries are left out. `find_cause` says why a delivery waits now.
    """
    entry = mail.entry
    facts = mail.facts
    return pb.MailRecord(
        node_name=node_name,
        queue_id=mail.queue_id,
        origin=entry.global_id or mail.queue_id,
        relays_before=len(entry.trace),
        received_at=convert_time(entry.received_at),
        sender=facts.sender,
        recipients=[packed[0] for packed in facts.recipients],
        recipient_count=len(facts.recipients),
        message_id=facts.message_id,
        subject=facts.subject,
        client=facts.client,
        size_bytes=entry.data.size_bytes,
        outcomes=_add_reports(_Outcomes(mail, node_name, names, outages, members, find_cause), mail.notes),
        expanded_to=[queue_id for note in mail.notes for queue_id in note.expanded_to],
        events=_list_events(_keep_history_of(members, mail), node_name, names) if with_events else (),
    )


def find_members(mail: FoundMail, named: Container[str]) -> list[QueuedDelivery]:
    """Return the deliveries to the `named` recipients if a message has more than `COPIES_MAX`, and otherwise none."""
    if len(mail.deliveries) <= COPIES_MAX:
        return []
    return [delivery for delivery in mail.deliveries if any(item.address in named for item in delivery.recipients)]


def _keep_history_of(members: Sequence[QueuedDelivery], mail: FoundMail) -> FoundMail:
    """Return a message with only the lines of history that are certainly about these few deliveries, if there are any.

    The line of an attempt does not name its delivery, but its hop or its reply may be that of no other.
    """
    if not 0 < len(members) <= COPIES_MAX:
        return mail
    copies = {delivery.copy for delivery in members}
    addresses = {item.address for delivery in members for item in delivery.recipients}
    counts = Counter(delivery.wait.summary for delivery in mail.deliveries)
    replies = {delivery.wait.summary for delivery in members if counts[delivery.wait.summary] == 1} - {""}
    hops = {delivery.last_hop for delivery in members} - {""}
    hops -= {delivery.last_hop for delivery in mail.deliveries if delivery not in members}

    def is_theirs(note: HistoryNote) -> bool:
        line = RecipientsDetail.read(note.detail)
        is_named = line.copy in copies if line else note.detail in addresses
        return is_named or note.reply in replies or note.hop in hops

    return replace(
        mail, notes=tuple(note for note in mail.notes if note.event == HistoryEvent.ADOPTED or is_theirs(note))
    )


def narrow_recipients(record: pb.MailRecord, named: Container[str], count_max: int, *, only_named: bool) -> None:
    """Put the `named` recipients first in all lists of a record, and shorten the lists to `count_max`.

    With `only_named`, the outcomes of other recipients are removed.
    """
    for outcome in record.outcomes:
        outcome.recipient_count = len(outcome.recipients)
        outcome.named_count = sum(address in named for address in outcome.recipients)
    if only_named:
        kept = [outcome for outcome in record.outcomes if outcome.named_count or UNNAMED in outcome.recipients]
        del record.outcomes[:]
        record.outcomes.extend(kept)
    for recipients in (record.recipients, *(outcome.recipients for outcome in record.outcomes)):
        recipients[:] = sorted(recipients, key=lambda address: address not in named)[:count_max]


class _Outcomes:
    """Works out what became of each recipient of one message, from its deliveries and its history."""

    def __init__(
        self,
        mail: FoundMail,
        node_name: str,
        names: Mapping[str, str],
        outages: Sequence[Outage],
        members: Sequence[QueuedDelivery],
        find_cause: Callable[[QueuedDelivery], str],
    ) -> None:
        self._find_cause = find_cause
        self._fates = list_fates(replace(mail.history, deliveries=tuple(members or mail.deliveries)))
        self._mail = mail
        self._outages = outages
        self._node_name = node_name
        self._names = names
        self._history = _add_owners(mail.notes, node_name)
        self._last_owners = {(note.hop, note.reply): owner for note, owner in self._history}
        self._relayed_at = {
            (note.hop, note.reply): note.at
            for note in mail.notes
            if note.event in (HistoryEvent.RELAYED, HistoryEvent.TAKEN)
        }
        self._events = {note.event for note in mail.notes}
        self._owners = {id(note): owner for note, owner in self._history}
        self._orders = {note.describe_order(): note.event for note in mail.notes if note.event in _ENDED_BY_ORDER}

    def __iter__(self) -> Iterator[pb.MailOutcome]:
        """Yield the outcomes: the single bounces, the deliveries, and the recipients that were accepted apart."""
        apart = [(fate, fate.ending) for fate in self._fates if fate.ending is not None]
        yield from (self._convert_apart(fate, note) for fate, note in apart if note.event != HistoryEvent.TAKEN)
        yield from (self._convert_delivery(fate.delivery) for fate in self._fates if fate.ending is None)
        yield from (self._convert_apart(fate, note) for fate, note in apart if note.event == HistoryEvent.TAKEN)
        yield from self._list_unnamed_handover()

    def _convert_apart(self, fate: RecipientStatus, note: HistoryNote) -> pb.MailOutcome:
        """Convert recipients that a line of history has ended apart from their delivery."""
        delivery = fate.delivery
        addresses = [recipient.address for recipient in delivery.recipients] + [UNNAMED] * fate.has_unnamed
        status = _classify_handover(note.hop) if delivery.state is DeliveryState.RELAYED else Status.BOUNCED
        outcome = self._build(status, addresses, note.hop, delivery.wait.reply, self._owners[id(note)])
        outcome.state = delivery.state
        return outcome

    def _convert_delivery(self, delivery: QueuedDelivery) -> pb.MailOutcome:
        addresses = [recipient.address for recipient in delivery.recipients]
        reply = delivery.wait.describe_holds() or delivery.wait.summary
        order = self._orders.get(reply) if delivery.state is DeliveryState.FAILED else None
        status = _ENDED_BY_ORDER[order] if order else _classify_delivery(delivery, self._events)
        hop = "" if order or name_departure(delivery) else delivery.last_hop  # no attempt has ended the delivery
        owner = self._node_name
        if delivery.state is DeliveryState.RELAYED:
            owner = self._last_owners.get((hop, reply), owner)
        outcome = self._build(status, addresses, hop, reply, owner)
        outcome.state = delivery.state
        outcome.cause = self._describe_cause(delivery)
        outcome.next_attempt_at = convert_time(delivery.next_attempt_at) if status is Status.WAITING else ""
        return outcome

    def _describe_cause(self, delivery: QueuedDelivery) -> str:
        if delivery.state.final:
            return explain_lateness(delivery, self._mail.notes, len(self._mail.deliveries))
        return self._find_cause(delivery)

    def _list_unnamed_handover(self) -> Iterator[pb.MailOutcome]:
        """Yield an outcome for the recipients that a hop took under an earlier release, which did not name them.

        It has a hop or a reply only if all attempts that may have taken them agree on it.
        """
        mail = self._mail
        known = {recipient.address for fate in self._fates for recipient in fate.delivery.recipients}
        known.update(recipient.address for delivery in mail.deliveries for recipient in delivery.recipients)
        earlier = [recipient.address for recipient in mail.entry.envelope.recipients if recipient.address not in known]
        if not earlier or HistoryEvent.RELAYED not in self._events:
            return
        addresses = [UNNAMED] if any(fate.has_unnamed for fate in self._fates) else earlier  # some may have bounced
        attempts = list(self._list_unexplained_attempts())
        hops = {note.hop for note, _ in attempts}
        status = Status.PASSED if Status.PASSED in map(_classify_handover, hops) else Status.DELIVERED
        reply = _find_sole({note.reply for note, _ in attempts})
        owner = _find_sole({owner for _, owner in attempts}) or self._node_name
        yield self._build(status, addresses, _find_sole(hops), reply, owner)

    def _list_unexplained_attempts(self) -> Iterator[tuple[HistoryNote, str]]:
        """Yield the successful attempts, with their owners, that neither ended a delivery nor named recipients."""
        named = {(note.at, note.hop) for note in self._mail.notes if note.event == HistoryEvent.TAKEN}
        relayed = (delivery for delivery in self._mail.deliveries if delivery.state is DeliveryState.RELAYED)
        endings = Counter((delivery.last_hop, delivery.wait.summary) for delivery in relayed)
        for note, owner in reversed(self._history):
            if note.event != HistoryEvent.RELAYED or (note.at, note.hop) in named:
                continue
            if endings[note.hop, note.reply]:
                endings[note.hop, note.reply] -= 1
            else:
                yield note, owner

    def _build(self, status: Status, addresses: Sequence[str], hop: str, reply: str, owner: str) -> pb.MailOutcome:
        taken_at = self._relayed_at.get((hop, reply)) if status is Status.DELIVERED else None
        return pb.MailOutcome(
            status=status,
            recipients=[address.encode(errors="replace").decode() for address in addresses],
            hop=hop,
            next_hop=name_hop(hop, self._names),
            reply=_show_reply(reply, hop),
            node_name=owner,
            delay_s=max(0.0, (taken_at - self._mail.entry.received_at).total_seconds()) if taken_at else 0.0,
            may_be_lost=taken_at is not None and any(outage.covers(hop, taken_at) for outage in self._outages),
        )


def _find_sole(texts: set[str]) -> str:
    """Return the only one of `texts`, or an empty string if there are none or several."""
    return next(iter(texts)) if len(texts) == 1 else ""


def _add_reports(outcomes: Iterable[pb.MailOutcome], notes: Sequence[HistoryNote]) -> Iterator[pb.MailOutcome]:
    """Yield the outcomes, with one of its own for each delivered recipient of whom a report has come."""
    reports = {late.recipient: late for late in sorted(list_late_outcomes(notes), key=_rank_report)}
    for outcome in outcomes:
        reported = [address for address in outcome.recipients if address in reports]
        if outcome.status != Status.DELIVERED or not reported:
            yield outcome
            continue
        for address in reported:
            late = reports[address]
            own = pb.MailOutcome(report=late.words, unverified=not late.is_verified)
            own.MergeFrom(outcome)
            own.recipients[:] = [address]
            own.status = late.kind.value
            yield own
        outcome.recipients[:] = [address for address in outcome.recipients if address not in reports]
        if outcome.recipients:
            yield outcome


def _rank_report(late: LateOutcome) -> tuple[bool, bool]:
    """Return a sort key that puts last the report which is shown: a verified one, and of those a complaint."""
    return late.is_verified, late.kind is Later.COMPLAINED


def _add_owners[Line: (HistoryNote, _Shown)](notes: Sequence[Line], node_name: str) -> list[tuple[Line, str]]:
    """Pair each note with the name of the node that had the message then, which differs before a takeover."""
    history = []
    for note in reversed(notes):
        history.append((note, node_name))
        if note.event == HistoryEvent.ADOPTED and (adoption := AdoptionDetail.read(note.detail)):
            node_name = adoption.former_owner
    return history[::-1]


def _show_reply(reply: str, hop: str) -> str:
    reply = reword_hold(reply)
    return strip_credit(reply) if hop.startswith(_PEER) else reply


def _classify_delivery(delivery: QueuedDelivery, events: set[HistoryEvent]) -> Status:
    """Return the status that people are shown for a delivery, given the events in the history of its message."""
    if not delivery.state.final:
        return Status.HELD if delivery.state is DeliveryState.HELD else Status.WAITING
    if delivery.state is DeliveryState.RELAYED:
        if delivery.class_id == EXPANSION and HistoryEvent.EXPANDED in events:
            return Status.EXPANDED
        if delivery.wait.reason is WaitReason.ANSWERED:
            return _classify_handover(delivery.last_hop)
        # Without a positive reply, the delivery was ended because another node was found to have the message.
        return Status.PASSED if HistoryEvent.RELAYED in events else Status.DELIVERED
    if name_departure(delivery):
        return Status.PASSED
    was_refused = delivery.wait.reason is WaitReason.ANSWERED and HistoryEvent.BOUNCED in events
    has_failed = was_refused or delivery.state is DeliveryState.EXPIRED
    return Status.REMOVED if HistoryEvent.REMOVED in events and not has_failed else Status.BOUNCED


def _classify_handover(hop: str) -> Status:
    """Return the status of mail that `hop` has accepted: passed on to a peer, or else delivered."""
    return Status.PASSED if hop.startswith(_PEER) else Status.DELIVERED


def _list_events(mail: FoundMail, node_name: str, names: Mapping[str, str]) -> list[pb.MailEvent]:
    """Return the arrival and the history of a message. What happened before a takeover bears the former node's name."""
    entry = mail.entry
    with_lines = list_divided_attempts(mail.notes)
    taken = defaultdict[tuple[datetime, str], list[str]](list)
    for line in mail.notes:
        taken[line.at, line.hop] += line.taken
    notes = tuple(
        _reword(note, with_lines.keys(), taken[note.at, note.hop])
        for note in mail.notes
        if note.event != HistoryEvent.TAKEN  # the line of their attempt names these recipients
    )
    arrived_at = read_time(mail.queue_id) or entry.received_at
    if entry.trace:
        arrival = _Shown(arrived_at, "received", detail=f"from {names.get(entry.trace[-1], entry.trace[-1])}")
    elif entry.client.startswith(history_events.EXPANSION):
        arrival = _Shown(arrived_at, "created", detail=f"as {mail.queue_id} by the {entry.client}")
    else:
        arrival = _Shown(arrived_at, "accepted", detail=f"from {mail.facts.client}" if entry.client else "")
    if len(notes) > EVENTS_MAX:
        kept = EVENTS_MAX // 2
        gap = _Shown(notes[kept].at, "omitted", detail=f"{len(notes) - 2 * kept} more events")
        notes = (*notes[:kept], gap, *notes[-kept:])
    events = []
    for note, owner in _add_owners([arrival, *notes], node_name):
        detail, reading = split_reading(note.detail)
        events.append(
            pb.MailEvent(
                at=convert_time(note.at),
                node_name=owner,
                queue_id=mail.queue_id,
                event=note.event,
                next_hop=name_hop(note.hop, names),
                reply=_show_reply(note.reply, note.hop),
                reading=reading,
                detail=reword_hold(detail),
            )
        )
    return events


def _reword(note: HistoryNote, divided: Container[tuple[datetime, str]], taken: Sequence[str]) -> _Shown:
    """Replace the queue's own terms in a line of the history, whose stored form other code and releases read.

    The attempts in `divided` have got several replies, which the lines after them give with their recipients.
    `taken` has the recipients that the line's attempt has accepted, if others have got another reply.
    """
    shown = _Shown(note.at, note.event, note.hop, note.reply, reword_hold(note.detail))
    if note.event == HistoryEvent.ATTEMPT and (note.at, note.hop) in divided:
        return shown._replace(reply="", detail=DIFFERENT_REPLIES)
    if note.event == HistoryEvent.RELAYED:
        shown = shown._replace(event=_classify_handover(note.hop) if note.hop else Status.PASSED)
        return shown._replace(detail=f"for {join_some(taken, NAMED_MAX)}; {shown.detail}") if taken else shown
    if line := RecipientsDetail.read(note.detail):
        return shown._replace(detail=f"for {line.describe()}")
    if note.event != HistoryEvent.BOUNCED or not (notice := NoticeDetail.read(note.detail)):
        return shown
    if notice.is_bounce:
        return shown._replace(detail=f"the bounce to the sender has the id {notice.queue_id}")
    detail = f"message {notice.queue_id} tells the sender that the mail is {' and '.join(notice.actions)}"
    return shown._replace(event="notified", detail=detail)
