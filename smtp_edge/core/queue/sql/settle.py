"""SQL that records the outcome of a delivery attempt, with its history and its bounces, in one transaction.

The outcome counts only while the attempt's claim is current: the delivery is still claimed, by the same process and
with the same fencing token. An attempt that ends late therefore does no harm.
"""

from __future__ import annotations

from datetime import datetime
from typing import Any

import structlog

from smtp_edge.core.queue.entry import Claim, DeliveryState, Settlement, to_us
from smtp_edge.core.queue.sql.connection import Connection
from smtp_edge.core.queue.sql.insert import NewRows, add_note
from smtp_edge.core.queue.sql.rows import (
    CLAIMED,
    DEFERRED,
    GIVEN_BACK,
    IS_OPEN,
    QUEUED,
    encode_policy,
    encode_recipients,
)
from smtp_edge.core.queue.sql.totals import TotalsChanges
from smtp_edge.core.queue.sql.wait_rows import SET_WAIT, WAIT_NAMES, encode_outcome

log = structlog.get_logger()


def settle(
    connection: Connection,
    totals: TotalsChanges,
    settlement: Settlement,
    incarnation: str,
    at: datetime,
    reports_by: str = "",
) -> list[Claim]:
    """Record the outcome of an attempt: the new state of the delivery, its history and its bounces.

    Changes nothing if the process no longer holds the claim on the delivery. If `reports_by`, the id of this process,
    is given, the deliveries of the reports are stored as claimed, and are returned.
    """
    row = connection.execute(
        "SELECT class_id, received_at, due_at FROM delivery"
        " WHERE queue_id = ? AND copy = ? AND token = ? AND claimed_by = ?"
        f" AND state = '{CLAIMED}'",
        (settlement.queue_id, settlement.copy, settlement.token, incarnation),
    ).fetchone()
    if row is None:
        log_stale(settlement)
        return []
    class_id, received_us, due_us = row
    key = settlement.queue_id, settlement.copy
    if settlement.state is DeliveryState.QUEUED:
        after = DEFERRED if due_us is not None and due_us > to_us(at) else QUEUED
        connection.execute(
            f"UPDATE delivery SET {GIVEN_BACK}, claimed_by = '' WHERE queue_id = :queue_id AND copy = :copy",
            {"at": to_us(at), "queue_id": settlement.queue_id, "copy": settlement.copy},
        )
        if wait := encode_outcome(settlement):
            connection.execute(f"UPDATE delivery SET {SET_WAIT} WHERE queue_id = ? AND copy = ?", (*wait, *key))
    else:
        after = settlement.state.value
        _end_claim(connection, settlement, at)
    if settlement.lane is not None:
        connection.execute("UPDATE delivery SET lane = ? WHERE queue_id = ? AND copy = ?", (settlement.lane, *key))
    if settlement.class_id and settlement.class_id != class_id:
        _move(connection, totals, settlement, class_id, received_us)
        class_id = settlement.class_id
    totals.add(class_id, received_us, CLAIMED, after)
    for note in settlement.notes:
        add_note(connection, settlement.queue_id, note)
    claims: list[Claim] = []
    if settlement.reports:
        rows = NewRows()
        for report in settlement.reports:
            claims += rows.add(totals, report, None, reports_by, to_us(at))
        rows.insert(connection)
    if settlement.state.final:
        finish_if_done(connection, totals, settlement.queue_id, at)
    return claims


def log_stale(settlement: Settlement) -> None:
    """Log an outcome that was ignored because its claim had expired; as a warning if the message may arrive twice."""
    sent = settlement.state is DeliveryState.RELAYED or settlement.in_doubt_hop or settlement.recipients is not None
    write = log.warning if sent else log.debug
    # Event queue.stale_settlement: An outcome was ignored because its claim on the delivery had expired. It is a
    #   warning if the message was sent.
    write("queue.stale_settlement", queue_id=settlement.queue_id, copy=settlement.copy)


def _move(
    connection: Connection, totals: TotalsChanges, settlement: Settlement, class_id: str, received_us: int
) -> None:
    """Change the class of a claimed delivery."""
    connection.execute(
        "UPDATE delivery SET class_id = ?, policy = ? WHERE queue_id = ? AND copy = ?",
        (settlement.class_id, encode_policy(settlement.policy), settlement.queue_id, settlement.copy),
    )
    totals.add(class_id, received_us, CLAIMED, "")
    totals.add(settlement.class_id, received_us, "", CLAIMED)


def _end_claim(connection: Connection, settlement: Settlement, at: datetime) -> None:
    """Write the outcome of an attempt into the row of its delivery, which releases the claim."""
    due_at = settlement.next_attempt_at
    if settlement.state is DeliveryState.DEFERRED and due_at is None:
        due_at = at
    columns: dict[str, Any] = {
        "state": settlement.state.value,
        "claimed_by": "",
        "due_at": to_us(due_at) if due_at is not None and not settlement.state.final else None,
        "in_doubt_hop": settlement.in_doubt_hop,
        "delay_notified": settlement.delay_notified,
    }
    if wait := encode_outcome(settlement):
        columns.update(zip(WAIT_NAMES, wait, strict=True))
    if settlement.hop:
        columns["last_hop"] = settlement.hop
    if settlement.recipients is not None:
        columns["recipients"] = encode_recipients(settlement.recipients)
    names = ", ".join([f"{name} = ?" for name in columns])
    connection.execute(
        f"UPDATE delivery SET {names}, attempts = attempts + ? WHERE queue_id = ? AND copy = ?",
        (*columns.values(), int(settlement.attempted), settlement.queue_id, settlement.copy),
    )


def finish_if_done(connection: Connection, totals: TotalsChanges, queue_id: str, at: datetime) -> None:
    """Delete the mail data of a message if all its deliveries are final. The retention of its history then begins."""
    open_row = connection.execute(
        f"SELECT 1 FROM delivery WHERE queue_id = ? AND {IS_OPEN} ORDER BY copy DESC LIMIT 1",
        (queue_id,),  # deliveries tend to end in order, so the last is most likely open
    ).fetchone()
    row = connection.execute(
        "SELECT size_bytes, spool FROM entry WHERE queue_id = ? AND finished_at IS NULL", (queue_id,)
    ).fetchone()
    if open_row is not None or row is None:
        return
    size_bytes, spool = row
    connection.execute("DELETE FROM body WHERE queue_id = ?", (queue_id,))
    connection.execute("UPDATE entry SET finished_at = ?, spool = NULL WHERE queue_id = ?", (to_us(at), queue_id))
    totals.finish_entry(size_bytes, spool)
