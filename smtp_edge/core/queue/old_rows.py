"""Reads the facts out of the sentences that 0.14.0 and earlier releases have stored, or send as nodes of the cluster.

It states only what such a row makes certain. A fact that the row lacks stays unknown. Only the code that decodes rows
may import this module, so that all other code sees typed facts. This module does no I/O.
"""

import re
from collections import defaultdict
from collections.abc import Sequence

from router.decision import OutcomeKind
from router.value import replace
from router.waiting import Obstacle, WaitReason
from smtp_edge.config.own_classes import EXPANSION
from smtp_edge.core.queue.entry import (
    NO_FACTS,
    DeliveryState,
    Ending,
    EndKind,
    EntryKind,
    HistoryNote,
    NoteFacts,
    QueuedDelivery,
    Submitter,
    classify_handover,
)
from smtp_edge.core.queue.history_events import (
    EXPANSION_CLIENT,
    LATE_EVENTS,
    NO_MESSAGES,
    REMARK,
    HistoryEvent,
    NoticeDetail,
    split_reading,
)
from smtp_edge.core.queue.wait import Wait

UNTRACED_PATTERNS = (f'%"client":"{EXPANSION_CLIENT}%', '%"original":%')
"""The document of mail to the targets of aliases that are not recorded matches the first LIKE pattern only."""
_ADDRESS = re.compile(r'(?:"(?:[^"\\]|\\.)*+"|[^ ])++')
"""A quoted local part may contain spaces."""
_RECIPIENTS = re.compile(r'delivery (\d+) to ((?>"(?:[^"\\]|\\.)*+"|.)*?)(?: and (\d+) more)?: (.*)')
_NOTICE = re.compile(r"DSN (\S+) (.*)")
_EXPANSION = re.compile(r".* to \d+ recipients: (.*)")
_ADOPTION = re.compile(r"from ([^\s,]+)")
_HELD_SENDER = re.compile(r"\bthe sender (sender|user|domain|client):")
_OUTCOMES = frozenset(kind.value for kind in OutcomeKind)
_ORDERS = {HistoryEvent.REMOVED: EndKind.REMOVED, HistoryEvent.BOUNCED: EndKind.BOUNCED}


def read_parent_id(client: str) -> str:
    """Return the queue id of the message from which an alias or a list has made one, or an empty string."""
    return client.removeprefix(EXPANSION_CLIENT) if client.startswith(EXPANSION_CLIENT) else ""


def read_submitter(first_client: str, client: str, *, is_from_peer: bool) -> tuple[EntryKind, str]:
    """Return the kind of a message and its client's address, given the fields of its document."""
    kind, address, _ = Submitter.decode(first_client if first_client or is_from_peer else client)
    return kind, address


def has_strangers_text(client: str) -> bool:
    """Return True for a sink's mail that 0.13.0 or an earlier release has marked as having a stranger's text."""
    return client.endswith(" for a stranger")


def add_obstacle(wait: Wait) -> Wait:
    """Return a record with the obstacle that its reply words, if its reason alone does not tell it from a sink's."""
    if wait.obstacle or wait.reason is not WaitReason.NO_HOP:
        return wait
    for obstacle in (obstacle for obstacle in Obstacle if obstacle.reason is wait.reason):
        pattern = re.escape(obstacle).replace(r"\{hop\}", r"\S+").replace(r"\{detail\}", "(.*)")
        if found := re.match(pattern, wait.reply, re.DOTALL):
            return replace(wait, obstacle=obstacle.name, obstacle_detail="".join(found.groups()))
    return wait


def read_own_reply(detail: str) -> str:
    """Return the reply in the detail of a row that names some recipients, or an empty string."""
    found = _RECIPIENTS.fullmatch(detail)
    return split_reading(found[4])[0] if found else ""


def read_note(note: HistoryNote) -> HistoryNote:
    """Return a row that was stored without facts, with those that its detail states."""
    if note.event in (HistoryEvent.ATTEMPT, HistoryEvent.RELAYED):
        return _read_attempt(note)
    if found := _RECIPIENTS.fullmatch(note.detail):
        copy, names, more, text = found.groups()
        addresses = tuple(name.removesuffix(",") for name in _ADDRESS.findall(names))
        reply, reading = split_reading(text)
        return replace(note, reply=reply, facts=NoteFacts(int(copy), addresses, int(more or 0), reading=reading))
    if note.event == HistoryEvent.HELD:
        return replace(note, detail=_HELD_SENDER.sub(r"the \1 ", note.detail))
    return replace(note, facts=_read_facts(note.event, note.detail))


def add_endings(deliveries: Sequence[QueuedDelivery], notes: Sequence[HistoryNote]) -> tuple[QueuedDelivery, ...]:
    """Return the deliveries of a message, with an ending for those that have ended without recording one."""
    if all(delivery.ending or not delivery.state.final for delivery in deliveries):
        return tuple(deliveries)
    endings = _Endings(notes, is_single=len(deliveries) == 1)
    return tuple(it.but(ending=endings.find(it)) if it.state.final and not it.ending else it for it in deliveries)


def _read_attempt(note: HistoryNote) -> HistoryNote:
    detail, reading = split_reading(note.detail)
    outcome, _, circumstances = detail.partition(" ")
    facts = NoteFacts(reading=reading, remark=detail.partition(REMARK)[2])
    if note.event == HistoryEvent.ATTEMPT and outcome in _OUTCOMES:
        return replace(note, detail=circumstances, facts=replace(facts, outcome=outcome))
    return replace(note, detail=detail, facts=facts)


def _read_facts(event: HistoryEvent, detail: str) -> NoteFacts:
    if event == HistoryEvent.TAKEN:
        return NoteFacts(recipients=tuple(_ADDRESS.findall(detail)))
    if event in LATE_EVENTS:
        return NoteFacts(recipients=(detail,))
    if event == HistoryEvent.BOUNCED and (found := _NOTICE.fullmatch(detail)):
        return NoteFacts(notice=NoticeDetail(found[1], tuple(found[2].split())))
    if event == HistoryEvent.EXPANDED and (found := _EXPANSION.fullmatch(detail)):
        return NoteFacts(children=tuple(found[1].removesuffix(NO_MESSAGES).split()))
    if event == HistoryEvent.ADOPTED and (found := _ADOPTION.match(detail)):
        return NoteFacts(former_owner=found[1])
    return NO_FACTS


class _Endings:
    """Finds the row that has ended a delivery by its hop and reply. If several fit, the time is not known."""

    def __init__(self, notes: Sequence[HistoryNote], *, is_single: bool) -> None:
        self._is_single = is_single
        self._events = {note.event for note in notes}
        self._orders = {note.describe_order(): note for note in notes if note.event in _ORDERS}
        self._by_reply = defaultdict[str, list[HistoryNote]](list)
        for note in notes:
            if note.event != HistoryEvent.TAKEN:
                self._by_reply[note.reply].append(note)

    def find(self, delivery: QueuedDelivery) -> Ending:
        order = self._orders.get(delivery.wait.reply)
        if order is not None and delivery.state is DeliveryState.FAILED:
            return Ending(_ORDERS[order.event], order.at, order.detail)
        rows = self._by_reply[delivery.wait.reply]
        if not self._is_single:
            rows = rows if len(rows) == 1 else []
        rows = [note for note in rows if note.hop in ("", delivery.last_hop)]
        return Ending(self._classify(delivery, rows), rows[-1].at if rows else None)

    def _classify(self, delivery: QueuedDelivery, rows: Sequence[HistoryNote]) -> EndKind:
        reason = delivery.wait.reason
        if delivery.state is DeliveryState.RELAYED:
            return self._classify_relayed(delivery)
        if reason in (WaitReason.TAKEN_OVER, WaitReason.EXPORTED):
            return EndKind.PASSED
        if delivery.state is DeliveryState.EXPIRED:
            return EndKind.EXPIRED
        has_failed = reason is WaitReason.ANSWERED or any(note.event == HistoryEvent.FAILED for note in rows)
        return EndKind.BOUNCED if has_failed or HistoryEvent.REMOVED not in self._events else EndKind.REMOVED

    def _classify_relayed(self, delivery: QueuedDelivery) -> EndKind:
        if delivery.class_id == EXPANSION and HistoryEvent.EXPANDED in self._events:
            return EndKind.EXPANDED
        if delivery.wait.reason is WaitReason.ANSWERED:
            return classify_handover(delivery.last_hop)
        # Without a positive reply, the delivery was ended because another node was found to have the message.
        return EndKind.PASSED if HistoryEvent.RELAYED in self._events else EndKind.DELIVERED
