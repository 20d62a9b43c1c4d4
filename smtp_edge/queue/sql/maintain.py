"""SQL that maintains the queue: it carries out operators' orders, applies changed routes, and prunes the history."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime

from smtp_edge.queue.entry import DeliveryState, HistoryNote, OperatorDecision
from smtp_edge.queue.sql.connection import Connection
from smtp_edge.queue.sql.insert import add_note
from smtp_edge.queue.sql.rows import CLAIMED, CORRUPT, QUEUED
from smtp_edge.queue.sql.settle import finish_if_done, settle
from smtp_edge.queue.sql.totals import TotalsChanges


def apply(
    connection: Connection, totals: TotalsChanges, decision: OperatorDecision, incarnation: str, at: datetime
) -> bool:
    """Carry out an operator's order for a delivery.

    Returns False and changes nothing if the delivery has changed since it was found, or is final. A final delivery has
    lost its mail data, so no order can revive it.
    """
    end = decision.settlement
    if decision.before.final:
        return False
    row = connection.execute(
        "SELECT class_id, received_at, state, token, claimed_by FROM delivery WHERE queue_id = ? AND copy = ?",
        (end.queue_id, end.copy),
    ).fetchone()
    if row is None or row[2:4] != (decision.before.value, end.token):
        return False
    class_id, received_us, state, token, claimed_by = row
    if state == CLAIMED:
        if claimed_by != incarnation:
            return False
    else:
        token += 1
        connection.execute(
            "UPDATE delivery SET state = ?, token = ?, claimed_by = ? WHERE queue_id = ? AND copy = ?",
            (CLAIMED, token, incarnation, end.queue_id, end.copy),
        )
        totals.add(class_id, received_us, state, CLAIMED)
    settle(connection, totals, replace(end, token=token), incarnation, at)
    return True


def retry_corrupt(connection: Connection, totals: TotalsChanges, queue_ids: Sequence[str], note: HistoryNote) -> int:
    """Queue corrupt deliveries again. Those that still cannot be read become corrupt again when they are claimed."""
    return _change_damaged(connection, totals, queue_ids, QUEUED, note)


def discard_corrupt(connection: Connection, totals: TotalsChanges, queue_ids: Sequence[str], note: HistoryNote) -> int:
    """End the corrupt deliveries of these messages as failed, and return their number."""
    count = _change_damaged(connection, totals, queue_ids, DeliveryState.FAILED.value, note)
    for queue_id in queue_ids:
        finish_if_done(connection, totals, queue_id, note.at)
    return count


def _change_damaged(
    connection: Connection, totals: TotalsChanges, queue_ids: Sequence[str], after: str, note: HistoryNote
) -> int:
    changed = 0
    for queue_id in queue_ids:
        rows = connection.execute(
            f"SELECT copy, class_id, received_at FROM delivery WHERE queue_id = ? AND state = '{CORRUPT}'", (queue_id,)
        ).fetchall()
        for copy, class_id, received_us in rows:
            connection.execute(
                "UPDATE delivery SET state = ?, token = token + 1 WHERE queue_id = ? AND copy = ?",
                (after, queue_id, copy),
            )
            totals.add(class_id, received_us, CORRUPT, after)
        if rows:
            add_note(connection, queue_id, note)
        changed += len(rows)
    return changed
