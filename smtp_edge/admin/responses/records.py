"""Describes a message or refusal that a node has found, in the words of people who ask what became of their mail.

The functions read the endings of its deliveries and the facts of its history. They do no I/O.
"""

from collections import Counter
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from typing import NamedTuple

from router.decision import HopKind
from router.hop_ids import name_hop
from router.waiting import WaitReason
from smtp_edge.admin.responses.convert import convert_time, name_departure, word_attempt
from smtp_edge.admin.responses.lateness import explain_lateness
from smtp_edge.base.monitoring.amounts import join_some
from smtp_edge.core.queue.entry import DeliveryState, EndKind, HistoryNote, QueuedDelivery, classify_handover
from smtp_edge.core.queue.history_events import LATE_EVENTS, HistoryEvent, is_wait, strip_credit
from smtp_edge.core.queue.late_outcomes import LateOutcome, Later, list_late_outcomes
from smtp_edge.core.queue.queue_ids import read_time
from smtp_edge.core.queue.search.fates import RecipientStatus, list_fates
from smtp_edge.core.queue.search.own_history import OwnHistories
from smtp_edge.core.queue.search.query import COPIES_MAX, Status
from smtp_edge.core.queue.sql.finding.messages import FoundMail
from smtp_edge.core.queue.sql.finding.refusals import FoundRefusal
from smtp_edge.core.queue.sql.schema.rows import clean_text
from smtp_edge.features.canary.record import Outage
from smtpmesh.admin.v1 import admin_pb2 as pb

UNNAMED = "and others"
"""Ends the recipients of an outcome if the history does not name all of them, as in earlier releases."""
UNCERTAIN = "possibly for other recipients"
DIFFERENT_REPLIES = "the recipients got different replies"
NAMED_MAX = 10
"""The most recipients that one event names."""
EVENTS_MAX = 500
"""The most events of one record. Of a longer history the middle is left out."""
GIVEN_MAX = 1000
"""The most aliases of one message whose targets a search names."""
_PEER = f"{HopKind.PEER.value}:"


class _Shown(NamedTuple):
    """A line of history in the words of `find`."""

    at: datetime
    event: str
    hop: str = ""
    reply: str = ""
    detail: str = ""
    reading: str = ""
    words: str = ""
    recipients: Sequence[str] = ()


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
        parent_id="",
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
    named: Collection[str] = (),
    members: Sequence[QueuedDelivery] = (),
    find_cause: Callable[[QueuedDelivery], str] = lambda delivery: delivery.wait.cause,
) -> pb.MailRecord:
    """Convert a message of the node `node_name`. `names` has the names of the cluster's nodes by their ids.

    `outages` are the periods in which smart hosts have lost canaries. The events of others than the `named`
    recipients are left out, and with `members` the outcomes of other deliveries.
    `find_cause` says why a delivery waits now.
    """
    entry = mail.entry
    facts = mail.facts
    histories = OwnHistories(mail.history)
    children = [queue_id for note in mail.notes for queue_id in note.facts.children]
    outcomes = _Outcomes(mail, histories, node_name, names, outages, find_cause).list_all(named, members)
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
        outcomes=_add_reports(outcomes, mail.notes),
        expanded_to=children,
        parent_id=entry.parent_id,
        given=_list_given(mail, named)[:GIVEN_MAX] if children else (),
        knows_sources=entry.original is not None,
        events=_Timeline(mail, histories, named).convert(node_name, names) if with_events else (),
    )


def _list_given(mail: FoundMail, named: Collection[str]) -> list[str]:
    """Return the addresses by which the client knows the `named` recipients."""
    pairs = mail.entry.as_given.recipients if named else ()
    return [clean_text(given) for given, now in pairs if any(address in named for address in now)]


def list_own_replies(mail: FoundMail, named: Container[str]) -> tuple[str, ...]:
    """Return the last replies of the `named` recipients, and those that an old row does not assign to anybody."""
    fates = list_fates(mail.history)
    own = [fate.delivery.wait for fate in fates if any(item.address in named for item in fate.delivery.recipients)]
    if len(own) in (0, len(fates)):
        return mail.facts.replies
    parts = (note.reply for note in mail.notes if note.event == HistoryEvent.PART)
    return (*(text for wait in own for text in (wait.reply, wait.summary)), *parts)


def find_members(mail: FoundMail, named: Container[str]) -> list[QueuedDelivery]:
    """Return the deliveries to the `named` recipients if a message has more than `COPIES_MAX`, and otherwise none."""
    if len(mail.deliveries) <= COPIES_MAX:
        return []
    return [delivery for delivery in mail.deliveries if any(item.address in named for item in delivery.recipients)]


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
    """Says what became of each recipient of one message."""

    def __init__(
        self,
        mail: FoundMail,
        histories: OwnHistories,
        node_name: str,
        names: Mapping[str, str],
        outages: Sequence[Outage],
        find_cause: Callable[[QueuedDelivery], str],
    ) -> None:
        self._mail = mail
        self._histories = histories
        self._node_name = node_name
        self._names = names
        self._outages = outages
        self._find_cause = find_cause
        self._adoptions = [note for note in mail.notes if note.facts.former_owner]

    def list_all(self, named: Container[str], members: Sequence[QueuedDelivery]) -> Iterator[pb.MailOutcome]:
        """Yield the outcomes: the single bounces, the deliveries, and the recipients that were accepted apart."""
        fates = list_fates(replace(self._mail.history, deliveries=tuple(members or self._mail.deliveries)))
        for fate in sorted(fates, key=_rank_fate):
            yield self._convert(fate, named)
        yield from self._list_unnamed_handover(fates)

    def _convert(self, fate: RecipientStatus, named: Container[str]) -> pb.MailOutcome:
        delivery = fate.delivery
        addresses = [recipient.address for recipient in delivery.recipients]
        reply = delivery.wait.describe_holds() or delivery.wait.summary
        ending = delivery.ending
        if ending is None:
            status = Status.HELD if delivery.state is DeliveryState.HELD else Status.WAITING
            outcome = self._build(status, addresses, delivery.last_hop, reply, None)
            outcome.cause = self._find_cause(delivery)
            outcome.next_attempt_at = convert_time(delivery.next_attempt_at) if status is Status.WAITING else ""
        else:
            departure = name_departure(delivery)
            hop = "" if ending.ordered_by or departure else delivery.last_hop  # no attempt has ended the delivery
            is_restored = ending.kind is EndKind.DELIVERED and delivery.wait.reason is not WaitReason.ANSWERED
            at = None if is_restored else ending.at  # a restore finds out only that the mail had ended
            outcome = self._build(_name_status(ending.kind), addresses + [UNNAMED] * fate.has_unnamed, hop, reply, at)
            meant = [address for address in addresses if address in named] or addresses
            outcome.cause = explain_lateness(delivery, self._histories.list_common(meant))
            outcome.departure = departure
        outcome.state = delivery.state
        return outcome

    def _list_unnamed_handover(self, fates: Sequence[RecipientStatus]) -> Iterator[pb.MailOutcome]:
        """Yield an outcome for the recipients that a hop took under an earlier release, which did not name them.

        It has a hop or a reply only if all attempts that may have taken them agree on it.
        """
        mail = self._mail
        known = {recipient.address for fate in fates for recipient in fate.delivery.recipients}
        known.update(recipient.address for delivery in mail.deliveries for recipient in delivery.recipients)
        earlier = [recipient.address for recipient in mail.entry.envelope.recipients if recipient.address not in known]
        if not earlier or all(note.event != HistoryEvent.RELAYED for note in mail.notes):
            return
        addresses = [UNNAMED] if any(fate.has_unnamed for fate in fates) else earlier  # some may have bounced
        attempts = list(self._list_unexplained_attempts())
        hops = {note.hop for note in attempts}
        status = Status.PASSED if EndKind.PASSED in map(classify_handover, hops) else Status.DELIVERED
        reply = _find_sole({note.reply for note in attempts})
        at = attempts[0].at if len(attempts) == 1 else None
        yield self._build(status, addresses, _find_sole(hops), reply, at)

    def _list_unexplained_attempts(self) -> Iterator[HistoryNote]:
        """Yield the successful attempts that neither ended a delivery nor named recipients."""
        named = {(note.at, note.hop) for note in self._mail.notes if note.event == HistoryEvent.TAKEN}
        relayed = (delivery for delivery in self._mail.deliveries if delivery.state is DeliveryState.RELAYED)
        endings = Counter((delivery.last_hop, delivery.wait.summary) for delivery in relayed)
        for note in reversed(self._mail.notes):
            if note.event != HistoryEvent.RELAYED or (note.at, note.hop) in named:
                continue
            if endings[note.hop, note.reply]:
                endings[note.hop, note.reply] -= 1
            else:
                yield note

    def _build(
        self, status: Status, addresses: Sequence[str], hop: str, reply: str, ended_at: datetime | None
    ) -> pb.MailOutcome:
        taken_at = ended_at if status is Status.DELIVERED and hop else None
        former = (note.facts.former_owner for note in self._adoptions if ended_at is not None and ended_at < note.at)
        return pb.MailOutcome(
            status=status,
            recipients=[address.encode(errors="replace").decode() for address in addresses],
            hop=hop,
            next_hop=name_hop(hop, self._names),
            reply=_show_reply(reply, hop),
            node_name=next(former, self._node_name),
            delay_s=max(0.0, (taken_at - self._mail.entry.received_at).total_seconds()) if taken_at else 0.0,
            may_be_lost=taken_at is not None and any(outage.covers(hop, taken_at) for outage in self._outages),
        )


def _rank_fate(fate: RecipientStatus) -> int:
    if fate.apart is None:
        return 1
    return 2 if fate.apart.event == HistoryEvent.TAKEN else 0


def _name_status(kind: EndKind) -> Status:
    return Status.BOUNCED if kind is EndKind.EXPIRED else Status(kind.value)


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


def _show_reply(reply: str, hop: str) -> str:
    return strip_credit(reply) if hop.startswith(_PEER) else reply


class _Timeline:
    """The events of one message in the words of `find`. With `named` recipients, those of others are left out."""

    def __init__(self, mail: FoundMail, histories: OwnHistories, named: Collection[str]) -> None:
        self._mail = mail
        self._histories = histories
        self._is_narrowed = bool(named)
        everybody = [recipient.address for recipient in mail.entry.envelope.recipients]
        self._owners = histories.list_owners(address for address in everybody if not named or address in named)
        self._whole_count = 0 if mail.entry.parent_id else len(everybody)
        """An event for this many recipients need not name them. The targets of aliases are always named."""
        endings = ((delivery.copy, delivery.ending) for delivery in mail.deliveries)
        self._ordered = {(copy, ending.at) for copy, ending in endings if ending and ending.ordered_by}
        is_member = bool(named) and len(mail.deliveries) > COPIES_MAX
        self._of_message = {
            position for position in histories.of_message if not (is_member and mail.notes[position].hop)
        }
        """The rows that name nobody. For a member of a list, that would be the attempts of all others in old rows."""

    def convert(self, node_name: str, names: Mapping[str, str]) -> list[pb.MailEvent]:
        """Return the arrival and the history. What happened before a takeover bears the former node's name."""
        rows: list[tuple[_Shown, str]] = []
        for position, note in reversed(list(enumerate(self._mail.notes))):
            rows += [(shown, node_name) for shown in reversed(list(self._word_row(position, note)))]
            node_name = note.facts.former_owner or node_name
        rows.reverse()
        if len(rows) > EVENTS_MAX:
            kept = EVENTS_MAX // 2
            first_omitted, owner = rows[kept]
            gap = _Shown(first_omitted.at, "omitted", detail=f"{len(rows) - 2 * kept} more events")
            rows[kept:-kept] = [(gap, owner)]
        return [
            pb.MailEvent(
                at=convert_time(shown.at),
                node_name=owner,
                queue_id=self._mail.queue_id,
                event=shown.event,
                next_hop=name_hop(shown.hop, names),
                reply=_show_reply(shown.reply, shown.hop),
                reading=shown.reading,
                detail=clean_text(shown.detail),
                words=clean_text(shown.words),
                recipients=map(clean_text, shown.recipients[:NAMED_MAX]),
            )
            for shown, owner in [(self._word_arrival(names), node_name), *rows]
        ]

    def _word_arrival(self, names: Mapping[str, str]) -> _Shown:
        mail = self._mail
        entry = mail.entry
        at = read_time(mail.queue_id) or entry.received_at
        if entry.trace:
            return _Shown(at, "received", detail=f"from {names.get(entry.trace[-1], entry.trace[-1])}")
        if entry.parent_id:
            return _Shown(at, "created", detail=f"as {mail.queue_id} by the expansion of {entry.parent_id}")
        return _Shown(at, "accepted", detail=f"from {mail.facts.client}" if entry.client else "")

    def _word_row(self, position: int, note: HistoryNote) -> Iterator[_Shown]:
        """Yield the events for a row: none if it is about others, and one for each reply of an acceptance."""
        is_ordered = (note.facts.copy, note.at) in self._ordered
        is_repeat = note.event == HistoryEvent.TAKEN or (is_ordered and note.event == HistoryEvent.FAILED)
        owners = self._owners.get(position, {})
        if position in self._of_message and not (owners and self._histories.is_divided(position)):
            owners = {note.reply: []}
        if is_repeat or not owners:
            return
        if note.event == HistoryEvent.ATTEMPT and self._histories.is_divided(position):
            yield _Shown(note.at, note.event, note.hop, detail=DIFFERENT_REPLIES)
        elif note.has_own_reply:
            yield _word_own_reply(note, owners[note.reply], is_narrowed=self._is_narrowed)
        else:
            shown = _word_note(note, is_ordered=is_ordered)
            for reply, some in owners.items():
                yield _add_whose(shown._replace(reply=reply, recipients=some), self._say_whose(note, some))

    def _say_whose(self, note: HistoryNote, addresses: Sequence[str]) -> str:
        """Name the recipients of an event, unless they are all, or its detail has them."""
        if not addresses:
            is_move = note.event in (HistoryEvent.ADOPTED, HistoryEvent.MOVED)
            parts = self._mail.entry.envelope.recipients if note.facts.notice else self._mail.deliveries
            return UNCERTAIN if self._is_narrowed and len(parts) > 1 and not is_move else ""
        if len(addresses) == self._whole_count or note.event in LATE_EVENTS:
            return ""
        return f"for {join_some(addresses, NAMED_MAX)}"


def _add_whose(shown: _Shown, whose: str) -> _Shown:
    """Put the words about the recipients of an event before its detail."""
    if not whose:
        return shown._replace(recipients=())
    if is_wait(shown.event, shown.reply, shown.detail):  # its detail is shown in place of the reply
        return shown._replace(words=whose)
    detail = "; ".join(filter(None, (whose, shown.detail)))
    return shown._replace(detail=detail, words=shown.words and f"{whose}; {shown.words}")


def _word_own_reply(note: HistoryNote, addresses: Sequence[str], *, is_narrowed: bool) -> _Shown:
    """Word a row that has the reply of some recipients, of whom `addresses` are shown."""
    facts = note.facts
    whose = join_some(addresses, NAMED_MAX)
    if not is_narrowed:
        whose = ", ".join(facts.recipients) + (f" and {facts.unnamed_count} more" if facts.unnamed_count else "")
    return _Shown(note.at, note.event, note.hop, "", f"for {whose}: {note.reply}", facts.reading, recipients=addresses)


def _word_note(note: HistoryNote, *, is_ordered: bool) -> _Shown:
    """Word a row without its recipients. `is_ordered` says that an order has ended its delivery at that moment."""
    facts = note.facts
    shown = _Shown(note.at, note.event, note.hop, note.reply, note.detail, facts.reading)
    if facts.outcome:
        return shown._replace(detail=f"{facts.outcome} {note.detail}".strip(), words=word_attempt(note))
    if note.event == HistoryEvent.RELAYED:
        return shown._replace(event=classify_handover(note.hop) if note.hop else Status.PASSED)
    notice = facts.notice
    if notice is None:
        return shown
    if notice.is_bounce:
        event = "notified" if is_ordered else note.event  # the row of the order says that the mail has bounced
        return shown._replace(event=event, detail=f"the bounce to the sender has the id {notice.queue_id}")
    detail = f"message {notice.queue_id} tells the sender that the mail is {' and '.join(notice.actions)}"
    return shown._replace(event="notified", detail=detail)
