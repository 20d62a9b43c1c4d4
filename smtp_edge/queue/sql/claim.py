"""SQL that chooses and claims deliveries, makes them due, and releases the claims of an earlier process.

The deliveries that have waited longest are claimed first, within each class's share of memory (`FairShare`). Each class
is read through an index, so a class with a hundred thousand deliveries costs no more than one with ten. With very many
classes (each domain of direct delivery is one), a search continues where the last one ended.

Messages that a host has deferred may fill only their own share. When that share is full, the due messages are searched
for those that only lacked a next hop, `PASSED_MAX` at a time.
"""

from __future__ import annotations

import heapq
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime

import structlog

from smtp_edge.queue.entry import Claim, DeliveryState, EarlyMark, Key, QueueEntry, as_sent, to_us
from smtp_edge.queue.fair_share import FairShare
from smtp_edge.queue.sql.connection import Connection
from smtp_edge.queue.sql.rows import (
    BODY_COLUMNS,
    BODY_WIDTH,
    CLAIMED,
    CORRUPT,
    DEFERRED,
    DELIVERY_COLUMNS,
    ENTRY_COLUMNS,
    ENTRY_WIDTH,
    GIVEN_BACK,
    QUEUED,
    CorruptRow,
    FindFile,
    Row,
    clean_text,
    decode_delivery,
    decode_entry,
    match_keys,
    split_rows,
)
from smtp_edge.queue.sql.totals import TotalsChanges

log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class Claimant:
    """The process that claims deliveries, and its function for finding spool files."""

    incarnation: str
    find_file: FindFile


def claim(
    connection: Connection, totals: TotalsChanges, picks: Sequence[PickedRow], at: datetime, by: Claimant
) -> list[Claim]:
    """Claim the given deliveries in their order. A delivery that cannot be read is marked as corrupt."""
    found: dict[Key, Row] = {}
    for part in split_rows(picks):
        condition, values = match_keys([(pick.queue_id, pick.copy) for pick in part])
        rows = connection.execute(
            f"SELECT {DELIVERY_COLUMNS}, d.token, d.received_at FROM delivery d WHERE {condition}"
            f" AND d.state IN ('{QUEUED}', '{DEFERRED}')",
            values,
        )
        found |= {(row[0], row[1]): row for row in rows}
    wanted = dict.fromkeys((pick.queue_id, pick.copy) for pick in picks)
    return _claim_rows(connection, totals, [found[key] for key in wanted if key in found], at, by)


def claim_early(
    connection: Connection,
    totals: TotalsChanges,
    class_id: str,
    limit: int,
    at: datetime,
    after: EarlyMark | None,
    by: Claimant,
) -> list[Claim]:
    """Claim deferred deliveries of a class that are not yet due, soonest first, from the position `after` on."""
    mark = (to_us(after.due_at), after.queue_id, after.copy) if after is not None else (0, "", 0)
    rows = connection.execute(
        f"SELECT {DELIVERY_COLUMNS}, d.token, d.received_at FROM delivery d WHERE d.state = '{DEFERRED}'"
        " AND d.class_id = ? AND d.due_at > ? AND (d.due_at, d.queue_id, d.copy) > (?, ?, ?)"
        " ORDER BY d.due_at, d.queue_id, d.copy LIMIT ?",
        (class_id, to_us(at), *mark, limit),
    ).fetchall()
    return _claim_rows(connection, totals, rows, at, by)


def _claim_rows(
    connection: Connection, totals: TotalsChanges, rows: Sequence[Row], at: datetime, by: Claimant
) -> list[Claim]:
    """Claim the deliveries in `rows`. One that is not due keeps its `due_at`, in case it is released unattempted."""
    claims: list[Claim] = []
    entries = _Entries(connection, by.find_file)
    for part in split_rows(rows):
        entries.load({row[0] for row in part})
        keys: list[Key] = []
        for *columns, token, received_us in part:
            queue_id, copy, class_id, _, before = columns[:5]
            try:
                delivery = decode_delivery(columns).but(state=DeliveryState.CLAIMED)
                entry = entries.decode(queue_id)
            except CorruptRow as error:
                set_aside(connection, totals, queue_id, copy, str(error))
                continue
            keys.append((queue_id, copy))
            totals.add(class_id, received_us, before, CLAIMED)
            claims.append(Claim(as_sent(entry, delivery), delivery, token + 1))
        if keys:
            condition, values = match_keys(keys)
            connection.execute(
                "UPDATE delivery SET state = ?, token = token + 1, claimed_by = ?,"
                f" due_at = CASE WHEN due_at > ? THEN due_at END WHERE {condition}",
                (CLAIMED, by.incarnation, to_us(at), *values),
            )
    return claims


class _Entries:
    """A cache of the entries of some deliveries.

    Each is read once, because a list message has thousands of deliveries.
    """

    def __init__(self, connection: Connection, find_file: FindFile) -> None:
        self._connection, self._find_file = connection, find_file
        self._rows: dict[str, Row | None] = {}
        self._decoded: dict[str, QueueEntry] = {}

    def load(self, queue_ids: set[str]) -> None:
        """Read the entries that are not in the cache yet."""
        missing = sorted(queue_ids - self._rows.keys())
        if missing:
            rows = self._connection.execute(
                f"SELECT {ENTRY_COLUMNS}, {BODY_COLUMNS} FROM entry e LEFT JOIN body b USING (queue_id)"
                f" WHERE e.queue_id IN ({', '.join('?' * len(missing))})",
                missing,
            )
            self._rows |= dict.fromkeys(missing)
            self._rows |= {row[0]: row for row in rows}

    def decode(self, queue_id: str) -> QueueEntry:
        """Return a loaded entry. Raises CorruptRow."""
        if queue_id not in self._decoded:
            row = self._rows[queue_id]
            if row is None:
                raise CorruptRow(f"delivery of an unknown entry {queue_id}")
            if row[ENTRY_WIDTH] is None:
                raise CorruptRow(f"entry {queue_id} has lost its mail data")
            body = row[ENTRY_WIDTH : ENTRY_WIDTH + BODY_WIDTH]
            self._decoded[queue_id] = decode_entry(row[:ENTRY_WIDTH], body, self._find_file)
        return self._decoded[queue_id]


def set_aside(connection: Connection, totals: TotalsChanges, queue_id: str, copy: int, reason: str) -> None:
    """Mark a delivery that cannot be read as corrupt; its rows and files are kept for the operator."""
    log.error("queue.corrupt", queue_id=queue_id, copy=copy, reason=reason)
    row = connection.execute(
        "SELECT class_id, received_at, state FROM delivery WHERE queue_id = ? AND copy = ?", (queue_id, copy)
    ).fetchone()
    connection.execute(
        "UPDATE delivery SET state = ?, last_reply = ?, due_at = NULL WHERE queue_id = ? AND copy = ?",
        (CORRUPT, clean_text(reason), queue_id, copy),
    )
    totals.add(row[0], row[1], row[2], CORRUPT)


def void_claims(connection: Connection, at: datetime, offers: Mapping[Key, str]) -> int:
    """Release the deliveries that earlier processes had claimed, and raise their fencing tokens.

    A late result of such a process is then ignored. `offers` names the peers that may have the deliveries whose
    transfer was interrupted.
    """
    connection.executemany(
        f"UPDATE delivery SET in_doubt_hop = ? WHERE queue_id = ? AND copy = ? AND state = '{CLAIMED}'",
        [(hop, queue_id, copy) for (queue_id, copy), hop in offers.items()],
    )
    return connection.execute(
        f"UPDATE delivery SET {GIVEN_BACK}, token = token + 1, claimed_by = '' WHERE state = '{CLAIMED}'",
        {"at": to_us(at)},
    ).rowcount


def wake(connection: Connection, class_id: str, at: datetime, limit: int) -> int:
    """Make up to `limit` deferred deliveries of a class due at `at`, soonest first."""
    return connection.execute(
        "UPDATE delivery SET due_at = :at WHERE (queue_id, copy) IN (SELECT queue_id, copy FROM delivery"
        f" WHERE state = '{DEFERRED}' AND class_id = :class_id AND due_at > :at ORDER BY due_at LIMIT :limit)",
        {"at": to_us(at), "class_id": class_id, "limit": limit},
    ).rowcount


# -- choosing the next deliveries --------------------------------------------------------------------------------------

CLASSES_MAX = 1000
"""Most destination classes that one search for deliverable mail examines. The next search continues after them."""
PASSED_MAX = 1000
"""Most due deliveries of a class that one search reads to find those that were deferred for lack of a next hop."""
PUT_OFF = re.compile(r"4(?!21)\d\d ")
"""Matches the last reply of a message that a host has deferred. 421 is excluded, because it concerns the session."""
DUE_MAX = 200
"""If at most this many deferred deliveries are due, the search for them covers only their classes.

That avoids visiting thousands of classes in which nothing is due.
"""


@dataclass(frozen=True, slots=True, order=True)
class PickedRow:
    """The key of a delivery, ordered by the time since which the delivery can be sent."""

    since_us: int
    queue_id: str
    copy: int


@dataclass(slots=True)
class SearchMarks:
    """The positions at which the next search for deliverable mail continues, if the last did not reach the end."""

    after: dict[str, str] = field(default_factory=dict)
    """For each delivery state (queued or deferred), the class id at which the next search for mail begins."""
    passed: dict[str, PickedRow] = field(default_factory=dict)
    """For each class id, where the search for deliveries that were deferred for lack of a next hop continues."""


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
