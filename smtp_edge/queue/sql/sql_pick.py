"""Chooses which deliveries are claimed next: those that have waited longest, within each class's share.

Each class is read through an index, so a class with a hundred thousand deliveries costs no more than one with ten. With
very many classes (each domain of direct delivery is one) a search continues where the last one ended.

Messages that a host has deferred may fill only their own share (`FairShare`). Mail that only lacked a next hop is then
looked for among them, some `PASSED_MAX` at a time."""

from __future__ import annotations

import heapq
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from datetime import datetime

from smtp_edge.queue.entry import to_us
from smtp_edge.queue.fair_share import FairShare
from smtp_edge.queue.sql.connection import Connection
from smtp_edge.queue.sql.rows import DEFERRED, QUEUED

CLASSES_MAX = 1000
"""Most classes in one search."""
PASSED_MAX = 1000
"""Most due messages of a class that one search examines to find those that no host has deferred."""
PUT_OFF = re.compile(r"4(?!21)\d\d ")
"""Matches the last reply of a message that a host has deferred. 421 is excluded, because it concerns the session."""
DUE_MAX = 200
"""If at most this many deliveries are due, only their classes are searched. Thousands of others may be waiting."""


@dataclass(frozen=True, slots=True, order=True)
class PickedRow:
    """The key of a delivery, ordered by the time since which the delivery can be sent."""

    since_us: int
    queue_id: str
    copy: int


@dataclass(slots=True)
class SearchMarks:
    """The positions at which the next search continues, if the last one did not reach the end."""

    after: dict[str, str] = field(default_factory=dict)
    """For each state, the class with which the next search begins."""
    passed: dict[str, PickedRow] = field(default_factory=dict)
    """For each class, the last deferred message that was skipped."""


def pick(
    connection: Connection, limit: int, at: datetime, shares: FairShare | None, marks: SearchMarks
) -> list[PickedRow]:
    """Choose up to `limit` deliveries that are queued, or deferred and due; updates `marks`."""
    left: dict[str, int] = {}
    found: list[PickedRow] = []
    after: dict[str, str] = {}
    for state, order, bound in ((QUEUED, "received_at", None), (DEFERRED, "due_at", to_us(at))):
        classes: Iterable[str] | None = _due_classes(connection, bound) if bound is not None else None
        if classes is None:
            classes = _classes(connection, state, marks.after.get(state, ""))
        for number, class_id in enumerate(classes):
            if number >= CLASSES_MAX:
                after[state] = class_id
                break
            room = left.setdefault(class_id, min(limit, shares.room(class_id)) if shares is not None else limit)
            retries = room
            if state == DEFERRED and shares is not None:
                retries = min(room, shares.room(class_id, deferred=True))
            picks = _first_of(connection, state, order, class_id, retries, bound) if retries > 0 else []
            if bound is not None and max(0, retries) == len(picks) < room:
                picks += _first_without_way(connection, class_id, room - len(picks), bound, marks)
            left[class_id] -= len(picks)
            found += picks
    marks.after = after
    return heapq.nsmallest(limit, found)


def _classes(connection: Connection, state: str, after: str) -> Iterator[str]:
    """Yield the classes that have deliveries in a state, in sorted order, with one index look-up for each."""
    sql = f"SELECT min(class_id) FROM delivery WHERE state = '{state}' AND class_id >= ?"
    class_id = connection.execute(sql, (after,)).fetchone()[0]
    following = sql.replace(">=", ">")
    while class_id is not None:
        yield class_id
        class_id = connection.execute(following, (class_id,)).fetchone()[0]


def _due_classes(connection: Connection, until: int) -> list[str] | None:
    """Return the classes of the deferred deliveries that are due, or None if more than `DUE_MAX` are due."""
    rows = connection.execute(
        f"SELECT class_id FROM delivery WHERE state = '{DEFERRED}' AND due_at <= ? LIMIT ?", (until, DUE_MAX + 1)
    ).fetchall()
    return sorted({row[0] for row in rows}) if len(rows) <= DUE_MAX else None


def _first_of(
    connection: Connection, state: str, order: str, class_id: str, count: int, bound: int | None
) -> list[PickedRow]:
    until = f"AND {order} <= {bound}" if bound is not None else ""
    rows = connection.execute(
        f"SELECT {order}, queue_id, copy FROM delivery WHERE state = '{state}' AND class_id = ? {until}"
        f" ORDER BY {order}, queue_id, copy LIMIT ?",
        (class_id, count),
    )
    return [PickedRow(*row) for row in rows]


def _first_without_way(
    connection: Connection, class_id: str, count: int, until: int, marks: SearchMarks
) -> list[PickedRow]:
    """Return due deliveries that were deferred for lack of a next hop, and not by a host's reply."""
    after = marks.passed.pop(class_id, PickedRow(0, "", 0))
    rows = connection.execute(
        f"SELECT due_at, queue_id, copy, attempts, last_reply FROM delivery WHERE state = '{DEFERRED}' AND class_id = ?"
        " AND due_at <= ? AND (due_at, queue_id, copy) > (?, ?, ?) ORDER BY due_at, queue_id, copy LIMIT ?",
        (class_id, until, after.since_us, after.queue_id, after.copy, PASSED_MAX),
    ).fetchall()
    found = [PickedRow(*row[:3]) for row in rows if not (row[3] and PUT_OFF.match(row[4]))][:count]
    if len(rows) == PASSED_MAX:
        marks.passed[class_id] = found[-1] if len(found) == count else PickedRow(*rows[-1][:3])
    return found
