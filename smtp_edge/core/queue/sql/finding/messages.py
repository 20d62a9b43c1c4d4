"""SQL that reads the messages which match a search, with their deliveries and history."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from smtp_edge.core.queue.entry import (
    EVENTS_BODY_TYPE,
    DeliveryState,
    HistoryNote,
    MessageHistory,
    QueuedDelivery,
    QueueEntry,
)
from smtp_edge.core.queue.history_events import (
    HistoryEvent,
)
from smtp_edge.core.queue.search.fates import list_fates
from smtp_edge.core.queue.search.query import Query, Searchable
from smtp_edge.core.queue.sql.finding.index import (
    BLOCK_ENTRIES,
    Span,
    build_attempt_test,
    build_status_test,
    decode_searchable,
    fetch_own_replies,
)
from smtp_edge.core.queue.sql.finding.tables import IN_SPAN, fetch, fetch_texts
from smtp_edge.core.queue.sql.schema.connection import Connection
from smtp_edge.core.queue.sql.schema.note_rows import decode_history
from smtp_edge.core.queue.sql.schema.rows import (
    CORRUPT,
    DELIVERY_COLUMNS,
    ENTRY_COLUMNS,
    CorruptRow,
    DeliveryRow,
    Row,
    decode_entry,
    from_us,
    split_rows,
)
from smtp_edge.core.queue.sql.schema.wait_rows import decode_delivery


@dataclass(frozen=True, slots=True)
class FoundMail:
    """A message that a search has found, with everything that happened to it on this node."""

    queue_id: str
    facts: Searchable
    entry: QueueEntry
    deliveries: tuple[QueuedDelivery, ...]
    """The deliveries. One that is marked as corrupt appears as held, with the reason as its last reply."""
    notes: tuple[HistoryNote, ...]

    @property
    def history(self) -> MessageHistory:
        """The message without the facts for searches."""
        return MessageHistory(self.entry, self.deliveries, self.notes)


def scan(connection: Connection, query: Query, span: Span, limit: int) -> tuple[list[FoundMail], str]:
    """Read the newest entries of a span. Return up to `limit` matches, newest first, and the id that was reached.

    The statuses of the query are checked only roughly, by the states of the deliveries. Entries that carry delivery
    events are left out, because they are not mail.
    """
    source = f"entry WHERE {IN_SPAN} ORDER BY queue_id DESC LIMIT ?"
    rows = fetch_texts(connection, "queue_id, origin, document", source, (*span, BLOCK_ENTRIES))
    read = Span(rows[0][0], span.end_id) if len(rows) >= BLOCK_ENTRIES else span
    rows = _keep_possible(connection, query, read, rows)
    replies = defaultdict[str, tuple[str, ...]](tuple)
    if query.reads_replies:
        last = fetch_texts(connection, "queue_id, last_reply", f"delivery WHERE {IN_SPAN}", read)
        for queue_id, reply in (*last, *fetch_own_replies(connection, read)):
            replies[queue_id] += (reply,)
    matches: list[str] = []
    for queue_id, global_id, document in reversed(rows):
        facts = decode_searchable(queue_id, global_id, document)
        facts.replies = replies[queue_id]
        if facts.body_type != EVENTS_BODY_TYPE and query.matches(facts):
            matches.append(queue_id)
            if len(matches) == limit:
                return _load(connection, matches), queue_id
    return _load(connection, matches), read.first_id


def _keep_possible(connection: Connection, query: Query, span: Span, rows: list[Row]) -> list[Row]:
    """Return the entries among `rows` that may have one of the query's statuses, and have had its kind of attempt."""
    if query.statuses:
        source = f"delivery d WHERE {IN_SPAN} AND {build_status_test(query.statuses)}"
        possible = {row[0] for row in fetch(connection, "queue_id", source, span)}
        rows = [row for row in rows if row[0] in possible]
    if query.attempt is not None:
        test, values = build_attempt_test(query.attempt)
        source = f"note n WHERE {IN_SPAN} AND {test}"
        tried = {row[0] for row in fetch(connection, "queue_id", source, (*span, *values))}
        rows = [row for row in rows if row[0] in tried]
    return rows


def look_up(connection: Connection, names: Sequence[str]) -> list[FoundMail]:
    """Return the messages that have one of these queue ids or origins, newest first."""
    marks = ", ".join("?" * len(names))
    rows = fetch(connection, "queue_id", f"entry WHERE queue_id IN ({marks}) OR origin IN ({marks})", [*names, *names])
    return _load(connection, [row[0] for row in reversed(rows)])


def find_oldest_end(connection: Connection) -> datetime | None:
    """Return the earliest time at which a message that is still remembered has finished, or None."""
    (finished_us,) = connection.execute("SELECT min(finished_at) FROM entry WHERE finished_at IS NOT NULL").fetchone()
    return None if finished_us is None else from_us(finished_us)


def _load(connection: Connection, queue_ids: Sequence[str]) -> list[FoundMail]:
    """Read these messages in the given order. Those that cannot be decoded are left out; `queue` lists them."""
    messages = []
    for some in split_rows(queue_ids):
        where = f"WHERE queue_id IN ({', '.join('?' * len(some))})"
        entries = {row[0]: row for row in fetch(connection, ENTRY_COLUMNS, f"entry e {where}", some)}
        deliveries = _group(fetch(connection, DELIVERY_COLUMNS, f"delivery d {where}", some))
        notes = _group(
            fetch(connection, "queue_id, at, rowid, event, hop, reply, detail, facts", f"note {where}", some)
        )
        for queue_id in filter(entries.__contains__, some):
            try:
                messages.append(_decode(entries[queue_id], deliveries[queue_id], notes[queue_id]))
            except CorruptRow:
                continue
    return messages


def _group(rows: Sequence[Row]) -> defaultdict[str, list[Row]]:
    """Group rows by their first column, which is a queue id."""
    groups = defaultdict[str, list[Row]](list)
    for row in rows:
        groups[row[0]].append(row)
    return groups


def _decode(entry: Row, deliveries: list[Row], notes: list[Row]) -> FoundMail:
    """Decode a message from the rows that `_load` has read. Raises CorruptRow."""
    rows = sorted((DeliveryRow(*row) for row in deliveries), key=lambda row: row.copy)
    replies = tuple(row.last_reply for row in rows)
    for row in rows:
        if row.state == CORRUPT:
            row.state = DeliveryState.HELD
    decoded = tuple(map(decode_delivery, rows))
    queue_id, global_id, *_, document = entry
    facts = decode_searchable(queue_id, global_id, document)
    in_order = sorted(notes, key=lambda row: (row[1], row[2]))
    history = decode_history(decoded, [(at_us, *rest) for _, at_us, _, *rest in in_order])
    mail = FoundMail(queue_id, facts, decode_entry(entry, None, Path), *history)
    facts.replies = replies + tuple(note.reply for note in mail.notes if note.event == HistoryEvent.PART)
    if len(facts.recipients) > 1:
        facts.replies += tuple(fate.delivery.wait.reply for fate in list_fates(mail.history))
    return mail
