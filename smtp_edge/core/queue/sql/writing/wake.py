"""SQL that makes deferred deliveries due early: those of a whole class, or a few of each of its lanes."""

from collections.abc import Container, Sequence
from datetime import datetime

from router.priority import Priority
from smtp_edge.core.queue.entry import Key, to_us
from smtp_edge.core.queue.sql.schema.connection import Connection
from smtp_edge.core.queue.sql.schema.rows import (
    DEFERRED,
    DELIVERY_NAMES,
    CorruptRow,
    DeliveryRow,
    match_keys,
    split_rows,
)
from smtp_edge.core.queue.sql.schema.totals import TotalsChanges
from smtp_edge.core.queue.sql.schema.wait_rows import decode_delivery
from smtp_edge.core.queue.waking import LaneStep, LaneTurn, WakeUp, is_helped, may_wake_inherited

PAGE_MIN = 20
"""The fewest deliveries that are read from a lane at a time, because some of them may have to be passed over."""


def wake(
    connection: Connection,
    _totals: TotalsChanges,
    wake_up: WakeUp,
    at: datetime,
    limit: int,
    after: DeliveryRow | None,
) -> tuple[int, DeliveryRow | None]:
    """Examine up to `limit` deferred deliveries of a class, soonest first, for `DatabaseStore.wake`.

    Returns how many were made due at `at`, and the `after` for the next step, or None if this step was the last.
    """
    start = (to_us(at) + 1, "", 0) if after is None else (after.due_at, after.queue_id, after.copy)
    found = connection.execute(
        f"SELECT {DELIVERY_NAMES} FROM delivery WHERE state = '{DEFERRED}' AND class_id = ?"
        " AND (due_at, queue_id, copy) > (?, ?, ?) ORDER BY due_at, queue_id, copy LIMIT ?",
        (wake_up.class_id, *start, limit),
    )
    rows = [DeliveryRow(*columns) for columns in found]
    keys = [row.key for row in rows if _is_helped(row, wake_up)]
    _make_due(connection, keys, at)
    return len(keys), rows[-1] if len(rows) == limit else None


def list_lanes(
    connection: Connection, _totals: TotalsChanges, class_id: str, priority: Priority, among: range, limit: int
) -> list[int]:
    """Return the first `limit` lanes `among` some numbers that have deferred mail, with one look-up for each."""
    query = (
        f"SELECT lane FROM delivery WHERE state = '{DEFERRED}' AND priority = ? AND class_id = ?"
        " AND lane >= ? AND lane < ? ORDER BY lane LIMIT 1"
    )
    lanes: list[int] = []
    while len(lanes) < limit:
        first = lanes[-1] + 1 if lanes else among.start
        row = connection.execute(query, (int(priority), class_id, first, among.stop)).fetchone()
        if row is None:
            break
        lanes.append(row[0])
    return lanes


def wake_lanes(
    connection: Connection,
    _totals: TotalsChanges,
    wake_up: WakeUp,
    turns: Sequence[LaneTurn],
    passed: Container[Key],
    at: datetime,
    limit: int,
) -> list[LaneStep]:
    """Give the lanes their turns in order, until `limit` deliveries have been examined. Return a step for each turn."""
    steps = []
    keys: list[Key] = []
    for turn in turns:
        if limit <= 0:
            break
        page_count = min(limit, max(turn.count_max, PAGE_MIN))
        rows = _read_lane(connection, wake_up.class_id, turn, at, page_count)
        woken: list[Key] = []
        examined = 0
        while examined < len(rows) and len(woken) < turn.count_max:
            row = rows[examined]
            examined += 1
            if row.key not in passed and _is_helped(row, wake_up):
                woken.append(row.key)
        is_at_end = examined == len(rows) < page_count
        steps.append(LaneStep(turn.lane, len(woken), None if is_at_end else rows[examined - 1].key))
        keys += woken
        limit -= max(1, examined)
    _make_due(connection, keys, at)
    return steps


def _read_lane(connection: Connection, class_id: str, turn: LaneTurn, at: datetime, limit: int) -> list[DeliveryRow]:
    """Return the next deliveries of a lane that are not due yet, oldest first.

    The order of their retries would put the oldest mail last, because that has the longest pauses.
    """
    priority, number = turn.lane
    found = connection.execute(
        f"SELECT {DELIVERY_NAMES} FROM delivery WHERE state = '{DEFERRED}' AND priority = ? AND class_id = ?"
        " AND lane = ? AND due_at > ? AND (queue_id, copy) > (?, ?) ORDER BY queue_id, copy LIMIT ?",
        (int(priority), class_id, number, to_us(at), *turn.after, limit),
    )
    return [DeliveryRow(*columns) for columns in found]


def _make_due(connection: Connection, keys: Sequence[Key], at: datetime) -> None:
    for part in split_rows(keys):
        condition, values = match_keys(part)
        connection.execute(f"UPDATE delivery SET due_at = ? WHERE {condition}", (to_us(at), *values))


def _is_helped(row: DeliveryRow, wake_up: WakeUp) -> bool:
    if not (wake_up.returned or wake_up.is_inherited):
        return True
    try:
        delivery = decode_delivery(row)
    except CorruptRow:  # counted and logged when it is claimed
        return True
    if wake_up.is_inherited:
        return may_wake_inherited(delivery)
    return is_helped(delivery, wake_up.returned, in_route=wake_up.in_route)
