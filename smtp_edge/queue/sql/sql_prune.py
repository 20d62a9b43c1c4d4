"""SQL that forgets finished messages, with their history and the tokens of their transfers."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime

from smtp_edge.queue.entry import to_us
from smtp_edge.queue.sql.connection import Connection
from smtp_edge.queue.sql.rows import split_rows
from smtp_edge.queue.sql.totals import TotalsChanges


def prune(connection: Connection, totals: TotalsChanges, before: datetime, excess: int, limit: int) -> tuple[int, int]:
    """Forget up to `limit` entries that finished before a time, and at least the `excess` oldest.

    Returns the number of entries, and of rows in all tables.
    """
    finished = connection.execute(
        "SELECT queue_id, finished_at FROM entry WHERE finished_at IS NOT NULL ORDER BY finished_at LIMIT ?", (limit,)
    ).fetchall()
    before_us = to_us(before)
    over = [queue_id for number, (queue_id, at_us) in enumerate(finished) if number < excess or at_us < before_us]
    return len(over), sum(forget(connection, totals, part) for part in split_rows(over))


def forget(connection: Connection, totals: TotalsChanges, queue_ids: Sequence[str]) -> int:
    """Delete finished messages with their history and transfer keys, and return the number of deleted rows."""
    condition = f"queue_id IN ({', '.join('?' * len(queue_ids))})"
    for class_id, received_us, state in connection.execute(
        f"SELECT class_id, received_at, state FROM delivery WHERE {condition}", queue_ids
    ):
        totals.add(class_id, received_us, state, "")
    totals.finished -= len(queue_ids)
    return sum(
        connection.execute(f"DELETE FROM {table} WHERE {condition}", queue_ids).rowcount
        for table in ("note", "delivery", "entry")
    )
