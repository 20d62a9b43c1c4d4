"""Turns what has happened to the recipients of a message into delivery events, and builds the queue entries for them.

The entries are stored in the same transaction as the outcome that they describe, like bounces.
"""

import hashlib
import json
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from datetime import datetime

import structlog

from router.decision import PEER
from router.value import value
from smtp_edge.base.monitoring.causes import Cause
from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.base.smtp.headers.message_id import find_message_id
from smtp_edge.config.sections.events import EVENTS_PER_ENTRY, EventSettings, EventType
from smtp_edge.core.dispatch.dsn import Reporter
from smtp_edge.core.dispatch.dsn.obstacles import word_for_sender
from smtp_edge.core.queue.derive import is_report
from smtp_edge.core.queue.entry import (
    Claim,
    DeliveryState,
    HistoryNote,
    NewEntry,
    QueueEntry,
    RecipientOutcome,
    Settlement,
)
from smtp_edge.core.queue.event_entries import enclose_events
from smtp_edge.core.queue.late_outcomes import LateOutcome, Later
from smtp_edge.core.queue.sql.finding.messages import FoundMail
from smtp_edge.envelope import Recipient

log = structlog.get_logger()

LOW_DISK_WAITING_MAX = 1000
"""Most attempts whose events may wait while disk space is low, so that they leave the last free space to mail."""
ENTRY_BYTES = 2048
"""About what the events of one attempt take on the disk, with their rows and indexes."""
FREE_SHARE = 0.25
"""Waiting events may take this share of the space that is still free, which is a fifth of what they found."""
DROPPED_SHOWN_S = 900.0
"""How long `smtpmesh health` reports that events were dropped."""
_PROVIDER_ID = re.compile(r"2\d\d\b.*?(?:\bqueued as |\bid=)<?([^\s<>;,]+)|250 Ok ([0-9a-f-]{36,})$", re.IGNORECASE)
"""Finds the id of a message in the reply of an API exit, Postfix or Exim, or else in that of SES by SMTP."""


@value
class LateDetails:
    """The further members of an event about a later bounce or a complaint."""

    verified: bool
    about: str
    provider_id: str


@value
class Event:
    """What has become of one recipient. `exit` is the name of the smart host, or `mx:DOMAIN`."""

    type: EventType
    recipient: str
    reply: str
    exit: str = ""
    late: LateDetails | None = None


def list_events(claim: Claim, settlement: Settlement) -> Iterator[Event]:
    """Yield the events of an outcome."""
    to_peer = settlement.hop.startswith(f"{PEER}:")
    exit_name = "" if to_peer else settlement.hop.removeprefix("host:")
    whole = RecipientOutcome(settlement.state, settlement.reply, claim.delivery.recipients)
    for fate in settlement.fates or (whole,):
        kind = _classify(fate.state, claim, settlement, to_peer)
        if kind is None:
            continue
        recipients: Iterable[Recipient] = fate.recipients
        if fate.state is DeliveryState.RELAYED and not settlement.hop:  # aliases or lists have replaced recipients
            kept = {item.address for new in settlement.reports for item in new.entry.envelope.recipients}
            recipients = [item for item in recipients if item.address not in kept]
        reply = _describe_expiry(fate, settlement) if fate.state is DeliveryState.EXPIRED else fate.reply
        yield from (Event(kind, item.address, reply, exit_name) for item in recipients)


def _describe_expiry(fate: RecipientOutcome, settlement: Settlement) -> str:
    wait = None if settlement.fates or settlement.attempted else settlement.wait
    return f"expired in the queue; last: {word_for_sender(wait).summary if wait else fate.reply}"


def _classify(state: DeliveryState, claim: Claim, settlement: Settlement, to_peer: bool) -> EventType | None:
    """Return the type of event for recipients that have reached `state`, or None if they cause no event.

    A transfer to another node has no event, because that node reports how the mail ends. Only the first deferral of a
    delivery has one.
    """
    delivery = claim.delivery
    if state is DeliveryState.RELAYED:
        if to_peer:
            return None
        return "delivered" if settlement.delivered or not settlement.hop else "relayed"
    if state in (DeliveryState.FAILED, DeliveryState.EXPIRED):
        return "failed"
    if state is DeliveryState.HELD and delivery.state is not DeliveryState.HELD:
        return "held"
    # A delivery that is passed from one exit to the next has a reason to wait before it has ever been deferred.
    has_waited = delivery.attempts or (delivery.wait.reason and delivery.next_attempt_at)
    if state is DeliveryState.DEFERRED and not has_waited:
        return "deferred"
    return None


def encode_events(events: Iterable[Event], entry: QueueEntry, at: datetime, message_id: str = "") -> Iterator[bytes]:
    """Yield the JSON text of each event about a message, once for each of the client's recipients that it concerns.

    `message_id` is needed for a finished message, whose header is gone.
    """
    original = entry.as_given
    message_id = message_id or find_message_id(entry.received_field + entry.data.header)
    sources = original.trace_back()
    about = {
        "key": original.key,
        "queue_id": original.key.rpartition("/")[2],
        "message_id": message_id,
        "sender": entry.envelope.sender,
        "original_sender": original.sender,
    }
    for event in events:
        for given in sources.get(event.recipient, [event.recipient]):
            yield _encode(event, given, about, entry.global_id or entry.queue_id, at)


def _encode(event: Event, given: str, about: dict[str, str], origin: str, at: datetime) -> bytes:
    """Return the JSON text of an event. Its first member, `id`, is the same on all nodes and for all repeats."""
    parts = [origin, event.recipient, event.type]
    if given != event.recipient:
        parts.append(given)
    if event.type == "held":  # mail can be held again after a release, and endpoints drop an id that they know
        parts.append(at.isoformat())
    if event.late is not None and not event.late.verified:  # a forged report must not use up the id of a true one
        parts.append("unverified")
    digest = hashlib.sha256("\0".join(parts).encode("utf-8", "replace")).hexdigest()
    data: dict[str, object] = {
        **about,
        "recipient": event.recipient,
        "original_recipient": given,
        "exit": event.exit,
        "reply": event.reply.encode("utf-8", "replace").decode(),
        "provider_id": _find_provider_id(event.reply),
    }
    if event.late is not None:
        data |= asdict(event.late)
    timestamp = at.isoformat(timespec="milliseconds").replace("+00:00", "Z")
    return json.dumps({"id": f"msg_{digest[:40]}", "type": event.type, "timestamp": timestamp, "data": data}).encode()


def _find_provider_id(reply: str) -> str:
    match = _PROVIDER_ID.match(reply)
    return (match[1] or match[2]) if match else ""


@dataclass(frozen=True, slots=True)
class EventWriter:
    """Builds queue entries for the events that `settings` selects, unless too many events wait.

    Bounces and events cause no events.
    """

    settings: EventSettings
    count_waiting: Callable[[], int]
    is_disk_low: Callable[[], bool]
    read_free_bytes: Callable[[], int]
    reporter: Reporter
    problems: Problems

    def add_to(self, claim: Claim, settlement: Settlement, at: datetime) -> Settlement:
        """Return a settlement that also stores its events. This method attaches to the hook `settling`."""
        entries = self._build(claim.entry, list_events(claim, settlement), at)
        return replace(settlement, reports=(*settlement.reports, *entries)) if entries else settlement

    def build_late(self, mail: FoundMail, taken: HistoryNote, outcome: LateOutcome, about: str) -> list[NewEntry]:
        """Return the entries for the event about a late outcome. `taken` is the exit's acceptance of the message."""
        kind: EventType = "bounced" if outcome.kind is Later.BOUNCED else "complained"
        details = LateDetails(outcome.is_verified, about, _find_provider_id(taken.reply))
        event = Event(kind, outcome.recipient, outcome.words, outcome.hop.removeprefix("host:"), details)
        return self._build(mail.entry, [event], outcome.at, mail.facts.message_id)

    def _build(self, entry: QueueEntry, events: Iterable[Event], at: datetime, message_id: str = "") -> list[NewEntry]:
        """Return the queue entries for the wanted events about a message. If too many wait already, drop the events."""
        if entry.has_events or is_report(entry):
            return []
        wanted = [event for event in events if event.type in self.settings.types]
        if not wanted:
            return []
        waiting = self.count_waiting()
        if self._is_full(waiting):
            # Event events.dropped: Delivery events were dropped, because too many wait or the queue cannot store them.
            log.warning("events.dropped", queue_id=entry.queue_id, count=len(wanted))
            text = f"delivery events are dropped, because those of {waiting} attempts wait for the endpoint"
            self.problems.show(Cause.EVENTS_DROPPED, "", text, lasts_s=DROPPED_SHOWN_S)
            return []
        lines = list(encode_events(wanted, entry, at, message_id))
        starts = range(0, len(lines), EVENTS_PER_ENTRY)
        return [self._enclose(lines[start : start + EVENTS_PER_ENTRY], at) for start in starts]

    def _is_full(self, waiting: int) -> bool:
        """Return True if there is no room for more than `waiting` entries with events."""
        if 0 < self.settings.waiting_max <= waiting:
            return True
        is_over_share = waiting * ENTRY_BYTES >= FREE_SHARE * self.read_free_bytes()
        return waiting >= LOW_DISK_WAITING_MAX and (is_over_share or self.is_disk_low())

    def _enclose(self, lines: Sequence[bytes], at: datetime) -> NewEntry:
        queue_id = self.reporter.new_queue_id(at)
        return enclose_events(lines, queue_id, f"{self.reporter.node_id}/{queue_id}", at, at + self.reporter.lifetime)
