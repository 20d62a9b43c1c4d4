"""SQL for the search index, which lets a search skip most of a long history.

The entries are divided into *blocks* of consecutive queue ids. A block's row has the senders, recipients and other
words of all its messages, about a fifth of their size. A search reads these rows, and then only the blocks that may
have a match. An index of the database on each field would instead slow down the writing of every message, and could
not serve wildcards.

The index is built in the background, and no writer has to keep it up to date. A block is trusted only while it has as
many entries as when it was indexed. Blocks that differ, for example after a takeover, and ids that no block covers are
searched in full. The replies and states of messages that were undelivered at the time are looked up in the deliveries.
"""

import json
import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import msgspec

from router.class_ids import DIRECT_PREFIX, MX_VIA
from smtp_edge.core.queue.entry import HistoryNote, to_us
from smtp_edge.core.queue.history_events import (
    HistoryEvent,
)
from smtp_edge.core.queue.late_outcomes import Later, list_events
from smtp_edge.core.queue.search.query import AttemptFilter, Field, Query, Searchable, Status, list_aliases, list_values
from smtp_edge.core.queue.search.selection import END
from smtp_edge.core.queue.sql.finding.tables import IN_SPAN, build_containment, fetch, fetch_texts, join_words
from smtp_edge.core.queue.sql.schema.connection import Connection
from smtp_edge.core.queue.sql.schema.note_rows import decode_reply
from smtp_edge.core.queue.sql.schema.rows import CLAIMED, CORRUPT, DEFERRED, FINAL_STATES, HELD, QUEUED, RELAYED
from smtp_edge.core.queue.sql.schema.totals import TotalsChanges
from smtp_edge.core.queue.sql.writing.changes import Change
from smtp_edge.core.queue.sql.writing.insert import add_note, insert_into

BLOCK_ENTRIES = 256
"""The most entries in a block. They are read in about two milliseconds."""
STEP_BLOCKS = 64
"""The number of blocks that one query examines, in about ten milliseconds."""
STATES = {
    Status.WAITING: (QUEUED, CLAIMED, DEFERRED),
    Status.HELD: (HELD, CORRUPT),
    Status.DELIVERED: (RELAYED,),
    Status.BOUNCED: ("failed", "expired"),
    Status.BOUNCED_LATER: (),
    Status.COMPLAINED: (),
    Status.REMOVED: ("failed",),
    Status.PASSED: (RELAYED, "failed"),
    Status.EXPANDED: (RELAYED,),
}
"""The states of the deliveries whose recipients may have each status."""
PARTIAL = {Status.DELIVERED: "relayed", Status.BOUNCED: "failed"}
"""The history events which show that some recipients have a status, while their delivery has another state."""
LATE = {Status.BOUNCED_LATER: list_events(Later.BOUNCED), Status.COMPLAINED: list_events(Later.COMPLAINED)}
"""The history events of the statuses that only reports show."""
REPORTED = "reported"
"""Marks a block with a message whose history has such an event."""
OF_SOME = (HistoryEvent.PART, HistoryEvent.TAKEN, HistoryEvent.DEFERRED, HistoryEvent.FAILED, HistoryEvent.EXPIRED)
"""The history events that can have the reply of only some recipients of a delivery."""
_OF_SOME = ", ".join(f"'{event}'" for event in OF_SOME)
NEEDLES_MAX = 50
"""A search for more addresses than this reads all blocks, since most of them would have a match."""
SEVERAL = "several"
"""Marks a block with an undelivered message to several recipients, of which some may end before the message does."""
_INSERT = insert_into("search_index", f"first_id, end_id, entries, undelivered, endings, {', '.join(Field)}")
_IN_BLOCK = "queue_id >= b.first_id AND queue_id < b.end_id"
_IS_OUTDATED = f"b.entries != (SELECT count(*) FROM entry WHERE {_IN_BLOCK})"
_HAS_REPLY = f"""(last_reply LIKE ? ESCAPE '!' OR instr(b.endings, '{SEVERAL}') > 0 AND (SELECT count(*) FROM note n
 WHERE n.queue_id = d.queue_id AND event IN ({_OF_SOME}) AND lower(n.reply || n.detail) LIKE ? ESCAPE '!') > 0)"""
_DECODER = msgspec.json.Decoder(Searchable)


class Span(NamedTuple):
    """The queue ids from `first_id` up to, but not including, `end_id`."""

    first_id: str
    end_id: str


# -- searching ---------------------------------------------------------------------------------------------------------


def list_candidates(connection: Connection, query: Query, span: Span, checked_to: str = "") -> tuple[list[Span], str]:
    """Examine the newest blocks of a span. Return the parts that may have matches, newest first, and where they end.

    Blocks that end at or before the id `checked_to` are known to lack no entry, so their entries are not counted.
    """
    newest = "search_index WHERE first_id < ? ORDER BY first_id DESC LIMIT ?"
    blocks = [Span(*row) for row in fetch(connection, "first_id, end_id", newest, (span.end_id, STEP_BLOCKS))]
    reached = max(span.first_id, blocks[0].first_id) if len(blocks) == STEP_BLOCKS else span.first_id
    blocks = [block for block in blocks if block.end_id > reached]
    if not blocks:
        return [Span(reached, span.end_id)], reached
    condition, values = _build_block_condition(connection, query, checked_to)
    source = f"search_index b WHERE first_id >= ? AND first_id < ? AND {condition}"
    wanted = {row[0] for row in fetch(connection, "first_id", source, (blocks[0].first_id, span.end_id, *values))}
    candidates = []
    end_id = span.end_id
    for first_id, block_end in reversed(blocks):
        if first_id not in wanted:
            candidates.append(Span(block_end, end_id))
            end_id = first_id
    candidates.append(Span(reached, end_id))
    return [part for part in candidates if part.first_id < part.end_id], reached


def list_next_candidates(
    connection: Connection, query: Query, first_id: str, checked_to: str
) -> tuple[list[Span], str]:
    """Examine the blocks from `first_id` on as `list_candidates` does, but return the parts oldest first."""
    later = "SELECT first_id FROM search_index WHERE first_id > ? ORDER BY first_id LIMIT 1 OFFSET ?"
    row = connection.execute(later, (first_id, STEP_BLOCKS - 1)).fetchone()
    span = Span(first_id, row[0] if row else END)
    candidates, reached = list_candidates(connection, query, span, checked_to)
    if reached > first_id:
        candidates.append(Span(first_id, reached))
    return candidates[::-1], span.end_id


def _build_block_condition(connection: Connection, query: Query, checked_to: str) -> tuple[str, list[Any]]:
    """Build an SQL condition, with its values, that holds for every block `b` which has a match."""
    parts: list[str] = []
    values: list[Any] = []
    for condition in query.conditions:
        alternatives = []
        only_replies = all(pattern.field is Field.REPLY for pattern in condition)
        for pattern in condition:
            test, value = build_containment(connection, f"b.{pattern.field}", pattern.needle)
            alternatives.append(test)
            values.append(value)
        for pattern in condition:
            if pattern.field is Field.REPLY:
                alternatives.append(_build_later_test(_HAS_REPLY, waiting_too=only_replies))
                values += ["%" + re.sub(r"([!%_])", r"!\1", pattern.needle) + "%"] * 4
        parts.append(f"({' OR '.join(alternatives)})")
    if 0 < len(query.addresses) <= NEEDLES_MAX:
        tests = [build_containment(connection, "b.recipients", f"\n{address}\n") for address in sorted(query.addresses)]
        parts.append(f"({' OR '.join(test for test, _ in tests)})")
        values += [value for _, value in tests]
    if query.statuses:
        ended = [f"instr(b.endings, '{ending}') > 0" for ending in _list_endings(query.statuses)]
        waiting_too = not query.statuses.isdisjoint({Status.WAITING, Status.HELD})
        later = _build_later_test(build_status_test(query.statuses), waiting_too=waiting_too)
        parts.append(f"({' OR '.join([*ended, later])})")
    if query.attempt is not None:
        test, more = build_attempt_test(query.attempt)
        parts.append(f"(SELECT count(*) FROM note n WHERE {_IN_BLOCK} AND {test}) > 0")
        values += more
    if not parts:
        return "1 = 1", []
    return f"({' AND '.join(parts)} OR b.end_id > ? AND {_IS_OUTDATED})", [*values, checked_to]


def _build_later_test(test: str, *, waiting_too: bool) -> str:
    """Build an SQL condition that a delivery `d` of block `b`, which may have changed since indexing, passes a test.

    All deliveries are read only if a message has finished since then, and otherwise those of the undelivered messages.
    Without `waiting_too`, only recipients that have ended matter, so these are read only if some can end early. `test`
    occurs twice in the result. The subqueries count, because for EXISTS PostgreSQL may choose to read the whole table.
    """
    waiting = "d.queue_id = w.queue_id AND w.queue_id >= b.first_id AND w.queue_id < b.end_id"
    may_match = "1 = 1" if waiting_too else f"instr(b.endings, '{SEVERAL}') > 0"
    return f"""CASE WHEN b.undelivered = 0 THEN 0
     WHEN b.undelivered != (SELECT count(*) FROM body WHERE {_IN_BLOCK})
      THEN (SELECT count(*) FROM delivery d WHERE {_IN_BLOCK} AND {test})
     WHEN {may_match} THEN (SELECT count(*) FROM body w CROSS JOIN delivery d WHERE {waiting} AND {test})
     ELSE 0 END > 0"""


def _list_states(statuses: Collection[Status]) -> set[str]:
    return {state for status in statuses for state in STATES.get(status, ())}


def _list_endings(statuses: Collection[Status]) -> list[str]:
    """Return the marks of the blocks in which a recipient had one of the statuses when it was indexed."""
    states = sorted(_list_states(statuses))
    return states if LATE.keys().isdisjoint(statuses) else [*states, REPORTED]


def build_status_test(statuses: Collection[Status]) -> str:
    """Build an SQL condition that holds for every delivery `d` of which a recipient may have one of the statuses."""
    states = ", ".join(f"'{state}'" for state in sorted(_list_states(statuses)))
    events = ", ".join(f"'{PARTIAL[status]}'" for status in statuses if status in PARTIAL)
    test = f"state || '' IN ({states or 'NULL'})"  # the expression keeps the planner from using the indexes of states
    if late := ", ".join(f"'{event}'" for status in sorted(statuses) for event in LATE.get(status, ())):
        test = f"({test} OR {_build_note_test(late)})"
    if not events:
        return test
    several = "(attempts > 1 OR instr(recipients, '],[') > 0 OR state != 'relayed' AND attempts > 0)"
    return f"({test} OR {several} AND {_build_note_test(events)})"


def _build_note_test(events: str) -> str:
    """Build an SQL condition that the message of the delivery `d` has one of these quoted events in its history."""
    return f"(SELECT count(*) FROM note n WHERE n.queue_id = d.queue_id AND event IN ({events})) > 0"


def build_attempt_test(wanted: AttemptFilter) -> tuple[str, list[Any]]:
    """Build an SQL condition, with its values, that the history line `n` is about a wanted attempt."""
    hops = ["lower(n.hop) = ?"] * len(wanted.providers) or ["substr(n.hop, 1, 5) = 'host:'"]
    if MX_VIA in wanted.providers or not wanted.providers:
        hops.append(f"substr(n.hop, 1, 3) = '{DIRECT_PREFIX}'")
    events = f"'{HistoryEvent.ATTEMPT}'" if wanted.failed else f"'{HistoryEvent.ATTEMPT}', '{HistoryEvent.RELAYED}'"
    tests = [f"n.event IN ({events}) AND ({' OR '.join(hops)})"]
    values: list[Any] = [f"host:{name}" for name in wanted.providers]
    received = "(SELECT received_at FROM entry e WHERE e.queue_id = n.queue_id)"
    for test, value in (
        ("n.at >= ?", wanted.since_at and to_us(wanted.since_at)),
        ("n.at < ?", wanted.until_at and to_us(wanted.until_at)),
        (f"n.at - {received} > ?", round(wanted.slower_s * 1_000_000)),
    ):
        if value:
            tests.append(test)
            values.append(value)
    return " AND ".join(tests), values


def decode_searchable(queue_id: str, global_id: str, document: str) -> Searchable:
    """Decode the facts by which an entry is found. If its document is damaged, only its ids are known."""
    try:
        mail = _DECODER.decode(document)
    except msgspec.DecodeError:
        try:  # only Python's own parser takes the lone surrogates that stand for bytes which are not UTF-8
            mail = _DECODER.decode(json.dumps(json.loads(document), ensure_ascii=False).encode(errors="replace"))
        except ValueError, RecursionError, msgspec.DecodeError:
            mail = Searchable()
    mail.queue_ids = queue_id, global_id[global_id.rfind("/") + 1 :]
    return mail


# -- building ----------------------------------------------------------------------------------------------------------


def read_unindexed(connection: Connection) -> Span:
    """Return the ids after the last block."""
    row = connection.execute("SELECT end_id FROM search_index ORDER BY first_id DESC LIMIT 1").fetchone()
    return Span(row[0] if row else "", END)


def list_outdated(connection: Connection, first_id: str) -> tuple[list[Span], str | None]:
    """Examine some blocks from `first_id` on, and return those whose number of entries has changed.

    The second result is where to continue, or None after the last block.
    """
    source = "search_index b WHERE first_id >= ? ORDER BY first_id LIMIT ?"
    rows = fetch(connection, f"first_id, end_id, {_IS_OUTDATED}", source, (first_id, STEP_BLOCKS))
    outdated = [Span(block_start, block_end) for block_start, block_end, is_outdated in rows if is_outdated]
    if len(rows) < STEP_BLOCKS:
        return outdated, None
    _, last_end_id, _ = rows[-1]
    return outdated, last_end_id


def read_block(connection: Connection, span: Span) -> ReplaceBlock | None:
    """Read up to `BLOCK_ENTRIES` messages in a range of queue ids, and return the change that stores their index.

    Return None if the range has no end and too few messages.
    """
    in_span = f"entry WHERE {IN_SPAN} ORDER BY queue_id"
    beyond = connection.execute(f"SELECT queue_id FROM {in_span} LIMIT 1 OFFSET ?", (*span, BLOCK_ENTRIES)).fetchone()
    if beyond is None and span.end_id == END:
        return None
    block = Span(span.first_id, beyond[0]) if beyond else span
    # These are listed first, so that a message which finishes while the block is read makes their number differ.
    undelivered = {row[0] for row in fetch_texts(connection, "queue_id", f"body WHERE {IN_SPAN}", block)}
    mail = [decode_searchable(*row) for row in fetch_texts(connection, "queue_id, origin, document", in_span, block)]
    deliveries = fetch_texts(connection, "state, last_reply", f"delivery WHERE {IN_SPAN}", block)
    events = {row[0] for row in fetch_texts(connection, "event", f"note WHERE {IN_SPAN}", block)}
    endings = _collect_endings({state for state, _ in deliveries}, events)
    if any(len(item.recipients) > 1 and item.queue_ids[0] in undelivered for item in mail):
        endings.add(SEVERAL)
    parts = [] if events.isdisjoint(OF_SOME) else fetch_own_replies(connection, block)
    # The words of a reply are parts of it, and are not repeated.
    replies = [reply.lower() for _, reply in (*deliveries, *parts)]
    words = [replies if field is Field.REPLY else list_values(field, mail) for field in Field]
    words[list(Field).index(Field.RECIPIENT)] += list_aliases(mail)
    return ReplaceBlock(block, len(mail), len(undelivered), [join_words(each) for each in (sorted(endings), *words)])


def _collect_endings(states: set[str], events: set[str]) -> set[str]:
    """Return how recipients have ended, given the states of some deliveries and the events of their histories."""
    endings = states.union(events.intersection(PARTIAL.values())).intersection(FINAL_STATES)
    if any(events.intersection(late) for late in LATE.values()):
        endings.add(REPORTED)
    return endings


def fetch_own_replies(connection: Connection, span: Span) -> list[tuple[str, str]]:
    """Return the queue id and the reply for each line of history about only some recipients of a delivery."""
    rows = fetch(connection, "queue_id, reply, detail", f"note WHERE {IN_SPAN} AND event IN ({_OF_SOME})", span)
    return [(queue_id, decode_reply(reply, detail)) for queue_id, reply, detail in rows]


def add_late_notes(connection: Connection, _totals: TotalsChanges, notes: Sequence[tuple[str, HistoryNote]]) -> None:
    """Add lines about late outcomes to the histories with these queue ids, unless they were pruned meanwhile."""
    mark = "UPDATE search_index SET endings = endings || ? WHERE instr(endings, ?) = 0 AND first_id = "
    block = "(SELECT max(first_id) FROM search_index WHERE first_id <= ?)"
    for queue_id, note in notes:
        if connection.execute("SELECT 1 FROM entry WHERE queue_id = ?", (queue_id,)).fetchone() is not None:
            add_note(connection, queue_id, note)
            connection.execute(mark + block, (f"{REPORTED}\n", REPORTED, queue_id))


@dataclass(frozen=True, slots=True)
class ReplaceBlock(Change[None]):
    """Store a block in place of the one that begins at the same id. A block without entries is only deleted."""

    span: Span
    entries: int
    undelivered: int
    words: Sequence[str]
    """The final states of recipients, with `SEVERAL` and `REPORTED`, and then the values of each `Field`."""

    def apply(self, connection: Connection, totals: TotalsChanges) -> None:
        connection.execute("DELETE FROM search_index WHERE first_id = ?", (self.span.first_id,))
        if self.entries:
            connection.execute(_INSERT, (*self.span, self.entries, self.undelivered, *self.words))
