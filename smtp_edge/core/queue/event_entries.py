"""The form in which delivery events wait in the queue.

An entry has one line of JSON for each event, and one recipient for each line, so that the queue knows which events the
endpoint has accepted. Storing, routing and settling an entry costs more than posting an event. So the store joins the
entries that one commit adds, once it knows which of their outcomes count.
"""

from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import NamedTuple

from smtp_edge.config.own_classes import EVENTS_CLASS
from smtp_edge.config.sections.events import CLIENT, DOMAIN, EVENTS_PER_ENTRY
from smtp_edge.core.queue.entry import NewEntry, QueuedDelivery, QueueEntry
from smtp_edge.envelope import Envelope, MailData, Notify, Recipient

HEADER = b"Content-Type: application/jsonl\r\n\r\n"
_RECIPIENTS = tuple(Recipient(f"{number}@{DOMAIN}", notify=Notify.NEVER) for number in range(EVENTS_PER_ENTRY))


def enclose_events(
    lines: Sequence[bytes], queue_id: str, global_id: str, at: datetime, expires_at: datetime
) -> NewEntry:
    """Build the entry for at most `EVENTS_PER_ENTRY` events."""
    content = HEADER + b"\r\n".join(lines) + b"\r\n"
    recipients = _RECIPIENTS[: len(lines)]
    envelope = Envelope("", recipients)
    data = MailData(len(content), inline=content, header=HEADER)
    entry = QueueEntry(queue_id, at, expires_at, envelope, data, global_id=global_id, client=CLIENT, has_events=True)
    return NewEntry(entry, (QueuedDelivery(queue_id, 0, EVENTS_CLASS, recipients, transfer_token=f"{global_id}/0"),))


class _Joined(NamedTuple):
    """Entries that are stored as one, and the lines of all their events."""

    entries: list[QueueEntry]
    lines: list[bytes]


def join_events(reports: Sequence[NewEntry]) -> Iterator[tuple[NewEntry, int]]:
    """Yield new entries with their events joined, each with the number of the given entries that it stands for."""
    groups: list[_Joined] = []
    for new in reports:
        if not new.entry.has_events or new.entry.data.inline is None:
            yield new, 1
            continue
        lines = new.entry.data.inline.removeprefix(HEADER).splitlines()
        if not groups or len(groups[-1].lines) + len(lines) > EVENTS_PER_ENTRY:
            groups.append(_Joined([], []))
        groups[-1].entries.append(new.entry)
        groups[-1].lines.extend(lines)
    for entries, lines in groups:
        first = entries[0]
        yield enclose_events(lines, first.queue_id, first.global_id, first.received_at, first.expires_at), len(entries)
