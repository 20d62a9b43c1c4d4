"""SQL that searches the queue for operators, page by page, so that other queries are answered in between."""

from __future__ import annotations

import contextlib
import json
import re
import sqlite3
from collections import Counter
from collections.abc import Sequence
from datetime import datetime
from itertools import compress
from operator import not_
from typing import Any, NamedTuple

from smtp_edge.core.queue.age_histogram import AgeHistogram, ShapeBy
from smtp_edge.core.queue.entry import Claim, DeliveryState, QueuedDelivery, as_sent, to_us
from smtp_edge.core.queue.selection import NULL_SENDER, Damaged, SearchPage, SearchPosition, SelectedPage, Selection
from smtp_edge.core.queue.sql.connection import Connection
from smtp_edge.core.queue.sql.finding.tables import IN_SPAN, fetch, fetch_columns
from smtp_edge.core.queue.sql.rows import (
    BODY_COLUMNS,
    BODY_WIDTH,
    CLAIMED,
    CORRUPT,
    DEFERRED,
    DELIVERY_COLUMNS,
    DELIVERY_WIDTH,
    ENTRY_COLUMNS,
    ENTRY_WIDTH,
    HELD,
    CorruptRow,
    DeliveryRow,
    FindFile,
    decode_entry,
    from_us,
)
from smtp_edge.core.queue.sql.wait_rows import decode_delivery, decode_holds
from smtp_edge.core.queue.wait import Hold, Stuck
from smtp_edge.envelope import own_sender

PAGE_ROWS = 2000
"""The number of messages that one query examines, in about ten milliseconds."""
_LAST_COPY = 2**31 - 1
"""A position after every delivery of a message."""
_PLAIN_DOMAIN = {
    ShapeBy.RECIPIENT: re.compile(r'\[\["[^"@\\]*@([^"@\\]+)",[^\[]*$'),
    ShapeBy.SENDER: re.compile(r'{"sender":"[^"@\\]*@([^"@\\]+)"'),
}
"""Match the domain of a single address without escapes, which is several times faster than decoding the JSON."""


def find(
    connection: Connection,
    selection: Selection,
    limit: int,
    after: SearchPosition,
    find_file: FindFile,
    *,
    with_data: bool,
) -> SearchPage:
    """Return the selected deliveries among the next `PAGE_ROWS` messages in the order of their ids, with their tokens.

    Omits rows that cannot be decoded; `find_damaged` lists them once they have been claimed.
    """
    window = _build_window(connection, selection, after)
    where, values = selection.where()
    body = f", {BODY_COLUMNS}" if with_data else ""
    join = "LEFT JOIN body b USING (queue_id)" if with_data else ""
    rows = connection.execute(
        f"SELECT {ENTRY_COLUMNS}, {DELIVERY_COLUMNS}{body}"
        f" FROM delivery d JOIN entry e USING (queue_id) {join}"
        f" WHERE {window.condition} AND {where} ORDER BY d.queue_id, d.copy LIMIT ?",
        (*window.values, *values, limit),
    ).fetchall()
    selected: list[Claim] = []
    for row in rows:
        columns = DeliveryRow(*row[ENTRY_WIDTH:][:DELIVERY_WIDTH])
        data = row[-BODY_WIDTH:] if with_data else None
        try:
            entry = decode_entry(row[:ENTRY_WIDTH], data, find_file)
            delivery = decode_delivery(columns)
            claim = Claim(as_sent(entry, delivery), delivery, columns.token)
        except CorruptRow:
            continue
        if selection.matches(claim.entry.envelope.sender, [item.address for item in delivery.recipients]):
            selected.append(claim)
    if len(rows) != limit:
        return SearchPage(tuple(selected), window.after)
    last_id, last_copy, *_ = rows[-1][ENTRY_WIDTH:]
    return SearchPage(tuple(selected), SearchPosition(last_id, last_copy))


def list_selected(connection: Connection, selection: Selection, after: SearchPosition) -> SelectedPage:
    """Return what `find` would among the next `PAGE_ROWS` messages, but decode only what the selection looks at."""
    window = _build_window(connection, selection, after)
    where, values = selection.where()
    join = "JOIN entry e USING (queue_id)" if selection.reads_entries else ""
    source = f"delivery d {join} WHERE {window.condition} AND {where}"
    bound = (*window.values, *values)
    if not (selection.senders or selection.recipients or selection.domains):
        queue_ids, copies, states = fetch_columns(connection, ("d.queue_id", "d.copy", "d.state"), source, bound)
        keys = list(zip(queue_ids, map(int, copies), strict=True))
        return SelectedPage(keys, states, [0] * len(keys), window.after)
    columns = f"d.queue_id, d.copy, d.state, d.recipients, {'e.document' if selection.senders else 'NULL'}"
    keys = []
    states = []
    others = []
    for queue_id, copy, state, packed, document in fetch(connection, columns, source, bound):
        try:
            recipients = [item[0] for item in json.loads(packed)]
            if selection.matches(_read_sender(document, recipients[0]) if document else "", recipients):
                others.append(selection.count_others(recipients))
                keys.append((queue_id, copy))
                states.append(state)
        except (ValueError, LookupError, TypeError, AttributeError):  # `find` omits corrupt rows too
            continue
    return SelectedPage(keys, states, others, window.after)


def _read_sender(document: str, recipient: str) -> str:
    """Return the reverse-path with which an entry is sent to a recipient, as `as_sent` does."""
    fields = json.loads(document)
    sender: str = fields["sender"]
    return own_sender(sender, recipient, fields.get("verp_key", "")) if fields.get("verp") else sender


class _Window(NamedTuple):
    """An SQL condition, with its values, for the deliveries `d` that one query examines, and where the next begins."""

    condition: str
    values: Sequence[Any]
    after: SearchPosition | None


def _build_window(connection: Connection, selection: Selection, after: SearchPosition) -> _Window:
    """Limit a query to the next `PAGE_ROWS` messages, or to those that the selection names.

    Undelivered messages are listed by the table `body`, which spares the query a long history of finished ones.
    """
    later = "(d.queue_id > ? OR d.copy > ?)"
    span = (after.queue_id, selection.end_id)
    if selection.queue_ids:
        marks = ", ".join("?" * len(selection.queue_ids))
        named = f"SELECT queue_id FROM entry WHERE (queue_id IN ({marks}) OR origin IN ({marks})) AND {IN_SPAN}"
        values = (*selection.queue_ids, *selection.queue_ids, *span, after.queue_id, after.copy)
        return _Window(f"d.queue_id IN ({named}) AND {later}", values, None)
    table = "entry" if any(state.final for state in selection.states) else "body"
    listed = f"SELECT queue_id FROM {table} WHERE {IN_SPAN} ORDER BY queue_id"
    last = connection.execute(f"{listed} LIMIT 1 OFFSET {PAGE_ROWS - 1}", span).fetchone()
    values = *span, after.queue_id, after.copy
    # With IN, PostgreSQL would look the ids up in the order of a hash table, which is much slower.
    among = "IN ({})" if isinstance(connection, sqlite3.Connection) else "= ANY(ARRAY({}))"
    condition = f"d.queue_id {among.format(f'{listed} LIMIT {PAGE_ROWS}')} AND {later}"
    return _Window(condition, values, last and SearchPosition(last[0], _LAST_COPY))


class StuckMail(NamedTuple):
    """The deliveries that are stuck in one way."""

    kind: Stuck
    awaited: str
    """The id of the named host or the name of the server for which they wait, or an empty string."""
    total: int
    example: QueuedDelivery


def count_stuck(connection: Connection) -> list[StuckMail]:
    """Count the deliveries that are stuck in each way, and return the oldest of them as an example."""
    parts = (  # one for each state, so that its index is used and finished deliveries are not read
        f"SELECT queue_id, stuck FROM delivery WHERE state = '{state}' AND stuck != ''"
        for state in (HELD, DEFERRED, CLAIMED)
    )
    query = f"SELECT stuck, count(*), min(queue_id) FROM ({' UNION ALL '.join(parts)}) AS found GROUP BY stuck"
    counts = []
    for stuck, count, queue_id in connection.execute(query).fetchall():
        kind, _, awaited = stuck.partition("/")
        example = f"SELECT {DELIVERY_COLUMNS} FROM delivery d WHERE queue_id = ? AND stuck = ? LIMIT 1"
        for row in connection.execute(example, (queue_id, stuck)).fetchall():  # it may have ended meanwhile
            with contextlib.suppress(CorruptRow, ValueError):
                counts.append(StuckMail(Stuck(kind), awaited, count, decode_delivery(DeliveryRow(*row))))
    return counts


def count_held(connection: Connection) -> Counter[tuple[Hold, ...]]:
    """Count the held deliveries by their holds."""
    counts: Counter[tuple[Hold, ...]] = Counter()
    rows = connection.execute(f"SELECT holds, count(*) FROM delivery WHERE state = '{HELD}' GROUP BY holds").fetchall()
    for holds, count in rows:
        with contextlib.suppress(ValueError, TypeError):  # `find` omits corrupt rows too
            counts[decode_holds(holds)] += count
    return counts


def find_damaged(connection: Connection, limit: int) -> tuple[Damaged, ...]:
    """Return the corrupt deliveries, oldest first."""
    rows = connection.execute(
        f"SELECT queue_id, copy, class_id, received_at, last_reply FROM delivery WHERE state = '{CORRUPT}'"
        " ORDER BY queue_id, copy LIMIT ?",
        (limit,),
    )
    return tuple(Damaged(queue_id, copy, class_id, from_us(us), why) for queue_id, copy, class_id, us, why in rows)


def add_page(
    connection: Connection,
    *,
    shape: AgeHistogram,
    by: ShapeBy,
    states: Sequence[DeliveryState],
    at: datetime,
    after: SearchPosition,
) -> SearchPosition | None:
    """Add a page of deliveries to a histogram. Return where the next page begins, or None after the last page."""
    selection = Selection(states=tuple(states))
    window = _build_window(connection, selection, after)
    where, values = selection.where()
    column = {ShapeBy.CLASS: "d.class_id", ShapeBy.RECIPIENT: "d.recipients", ShapeBy.SENDER: "e.document"}[by]
    join = "JOIN entry e USING (queue_id)" if by is ShapeBy.SENDER else ""
    source = f"delivery d {join} WHERE {window.condition} AND {where}"
    age_s = f"({to_us(at)} - d.received_at) / 1000000"
    texts, ages = fetch_columns(connection, (column, age_s), source, (*window.values, *values))
    ages_s = list(map(float, ages))
    names = texts if by is ShapeBy.CLASS else _find_plain_domains(by, texts)
    shape.add_each(filter(None, names), compress(ages_s, names))
    for text, one_s in compress(zip(texts, ages_s, strict=True), map(not_, names)):
        with contextlib.suppress(ValueError, LookupError, TypeError, AttributeError):  # the totals count corrupt rows
            shape.add(_decode_domains(by, text), one_s)
    return window.after


def _find_plain_domains(by: ShapeBy, texts: Sequence[str]) -> list[str]:
    """Return the domain in each of these JSON texts, or an empty string where only `_decode_domains` can find it."""
    return [match[1].lower() if match else "" for match in map(_PLAIN_DOMAIN[by].match, texts)]


def _decode_domains(by: ShapeBy, text: str) -> set[str]:
    """Return the domain of the sender in an entry's document, or the domains in a delivery's list of recipients."""
    if by is ShapeBy.RECIPIENT:
        return {_domain(packed[0]) for packed in json.loads(text)}
    sender = json.loads(text)["sender"]
    return {_domain(sender) if sender else NULL_SENDER}


def _domain(address: str) -> str:
    return address.rpartition("@")[2].lower()
