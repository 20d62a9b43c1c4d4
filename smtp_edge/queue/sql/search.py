"""SQL that searches the queue for operators, page by page, so that other queries are answered in between."""

from __future__ import annotations

import json
from collections.abc import Sequence
from datetime import datetime

from smtp_edge.queue.age_histogram import AgeHistogram, ShapeBy
from smtp_edge.queue.entry import Claim, DeliveryState, as_sent, to_us
from smtp_edge.queue.selection import NULL_SENDER, Damaged, SearchPage, SearchPosition, Selection
from smtp_edge.queue.sql.connection import Connection
from smtp_edge.queue.sql.rows import (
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
    FindFile,
    decode_delivery,
    decode_entry,
    from_us,
)

PAGE_ROWS = 2000
"""The number of deliveries that one query counts, in about ten milliseconds."""


def find(
    connection: Connection,
    selection: Selection,
    limit: int,
    after: SearchPosition,
    find_file: FindFile,
    *,
    with_data: bool,
) -> SearchPage:
    """Return a page of selected deliveries in the order of their ids, with their current tokens.

    Omits rows that cannot be decoded; `find_damaged` lists them once they have been claimed.
    """
    where, values = selection.where()
    body = f", {BODY_COLUMNS}" if with_data else ""
    join = "LEFT JOIN body b USING (queue_id)" if with_data else ""
    rows = connection.execute(
        f"SELECT {ENTRY_COLUMNS}, {DELIVERY_COLUMNS}, d.token{body}"
        f" FROM delivery d JOIN entry e USING (queue_id) {join}"
        f" WHERE (d.queue_id, d.copy) > (?, ?) AND {where} ORDER BY d.queue_id, d.copy LIMIT ?",
        (after.queue_id, after.copy, *values, limit),
    ).fetchall()
    found: list[Claim] = []
    for row in rows:
        columns, token, data = row[ENTRY_WIDTH:][:DELIVERY_WIDTH], row[ENTRY_WIDTH + DELIVERY_WIDTH], None
        if with_data:
            data = row[-BODY_WIDTH:]
        try:
            entry, delivery = decode_entry(row[:ENTRY_WIDTH], data, find_file), decode_delivery(columns)
            claim = Claim(as_sent(entry, delivery), delivery, token)
        except CorruptRow:
            continue
        if selection.matches(claim):
            found.append(claim)
    last = SearchPosition(rows[-1][ENTRY_WIDTH], rows[-1][ENTRY_WIDTH + 1]) if len(rows) == limit else None
    return SearchPage(tuple(found), last)


def count_by_reply(connection: Connection, patterns: Sequence[str], *, held: bool) -> tuple[int, str]:
    """Count the waiting (or `held`) deliveries whose last reply matches a pattern, and describe one of them."""
    states = (HELD,) if held else (DEFERRED, CLAIMED)
    like = " OR ".join("last_reply LIKE ?" for _ in patterns)
    parts = (  # one for each state, so that its index is used and finished deliveries are not read
        f"SELECT queue_id, last_reply FROM delivery WHERE state = '{state}' AND ({like})" for state in states
    )
    ((count, example),) = connection.execute(
        f"SELECT count(*), min(queue_id || ': ' || last_reply) FROM ({' UNION ALL '.join(parts)}) AS found",
        [*patterns] * len(states),
    ).fetchall()
    return count, example or ""


def find_damaged(connection: Connection, limit: int) -> tuple[Damaged, ...]:
    """Return the corrupt deliveries, oldest first."""
    rows = connection.execute(
        f"SELECT queue_id, copy, class_id, received_at, last_reply FROM delivery WHERE state = '{CORRUPT}'"
        " ORDER BY queue_id, copy LIMIT ?",
        (limit,),
    )
    return tuple(
        Damaged(queue_id, copy, class_id, from_us(received_us), reason)
        for queue_id, copy, class_id, received_us, reason in rows
    )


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
    where, values = Selection(states=tuple(states)).where()
    document = "e.document" if by is ShapeBy.SENDER else "NULL"
    join = "JOIN entry e USING (queue_id)" if by is ShapeBy.SENDER else ""
    rows = connection.execute(
        f"SELECT d.queue_id, d.copy, d.received_at, d.class_id, d.recipients, {document} FROM delivery d {join}"
        f" WHERE (d.queue_id, d.copy) > (?, ?) AND {where} ORDER BY d.queue_id, d.copy LIMIT ?",
        (after.queue_id, after.copy, *values, PAGE_ROWS),
    ).fetchall()
    at_us = to_us(at)
    for _, _, received_us, class_id, recipients, sender in rows:
        try:
            names = _name(by, class_id, recipients, sender)
        except (ValueError, KeyError, TypeError, IndexError):  # corrupt rows are counted by the totals
            continue
        shape.add(names, (at_us - received_us) / 1e6)
    return SearchPosition(rows[-1][0], rows[-1][1]) if len(rows) == PAGE_ROWS else None


def _name(by: ShapeBy, class_id: str, recipients: str, document: str | None) -> set[str]:
    match by:
        case ShapeBy.CLASS:
            return {class_id}
        case ShapeBy.RECIPIENT:
            return {_domain(packed[0]) for packed in json.loads(recipients)}
        case ShapeBy.SENDER:
            sender = json.loads(document or "")["sender"]
            return {_domain(sender) if sender else NULL_SENDER}


def _domain(address: str) -> str:
    return address.rpartition("@")[2].lower()
