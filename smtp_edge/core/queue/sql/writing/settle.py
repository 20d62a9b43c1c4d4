"""SQL that records the outcome of a delivery attempt, with its history and its bounces, in one transaction.

The outcome counts only while the attempt's claim is current: the delivery is still claimed, by the same process and
with the same fencing token. An attempt that ends late therefore does no harm.
"""

import sqlite3
from collections.abc import Sequence
from dataclasses import fields
from datetime import datetime
from operator import attrgetter
from typing import Any, NamedTuple

import structlog

from smtp_edge.core.queue.entry import Claim, DeliveryState, Settlement, to_us
from smtp_edge.core.queue.sql.schema.connection import Connection
from smtp_edge.core.queue.sql.schema.note_rows import build_note_row
from smtp_edge.core.queue.sql.schema.rows import (
    CLAIMED,
    DEFERRED,
    GIVEN_BACK,
    build_end_test,
    encode_policy,
    encode_recipients,
    match_keys,
)
from smtp_edge.core.queue.sql.schema.totals import TotalsChanges
from smtp_edge.core.queue.sql.schema.wait_rows import WAIT_NAMES, encode_end, encode_outcome
from smtp_edge.core.queue.sql.writing.insert import INSERT_NOTE, NewRows, insert_all

log = structlog.get_logger()

_OWN_FIELDS = ("queue_id", "copy", "token", "notes", "reports", "told")
_ROW_FIELDS = attrgetter(*(item.name for item in fields(Settlement) if item.name not in _OWN_FIELDS))
_NEXT_TOKEN = f"token = CASE WHEN state = '{CLAIMED}' THEN token ELSE token + 1 END"
"""An order for an unclaimed delivery raises its token as a claim would, so that no older order applies afterwards."""


class RowChange(NamedTuple):
    """The outcome of a current claim or of an operator's order, with some columns of its delivery."""

    settlement: Settlement
    class_id: str
    received_us: int
    due_us: int | None
    state: str = CLAIMED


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
    return settle_alike(connection, totals, [RowChange(settlement, *row)], at, reports_by)


def is_alike(one: Settlement, other: Settlement) -> bool:
    """Return True if two outcomes change the rows of their deliveries in the same way."""
    return _ROW_FIELDS(one) == _ROW_FIELDS(other)


def settle_alike(
    connection: Connection, totals: TotalsChanges, endings: Sequence[RowChange], at: datetime, reports_by: str = ""
) -> list[Claim]:
    """Do what `settle` does for up to `ROWS_TOGETHER` deliveries, for whose outcomes `is_alike` holds."""
    ends = [ending.settlement for ending in endings]
    assignments, values = _build_assignments(ends[0], at)
    condition, keys = match_keys([(end.queue_id, end.copy) for end in ends])
    connection.execute(f"UPDATE delivery SET {assignments} WHERE {condition}", (*values, *keys))
    notes = [build_note_row(end.queue_id, note, end.copy) for end in ends for note in end.notes]
    insert_all(connection, INSERT_NOTE, notes)
    claims: list[Claim] = []
    rows = NewRows()
    for end, class_id, received_us, due_us, state in endings:
        is_early = end.state is DeliveryState.QUEUED and due_us is not None and due_us > to_us(at)
        if end.class_id and end.class_id != class_id:
            _move(connection, totals, end, class_id, received_us, state)
        totals.add(end.class_id or class_id, received_us, state, DEFERRED if is_early else end.state.value)
        for report in end.reports:
            claims += rows.add(totals, report, None, reports_by, to_us(at))
    rows.insert(connection)
    for queue_id in dict.fromkeys(end.queue_id for end in ends if end.state.final):
        finish_if_done(connection, totals, queue_id, at)
    return claims


def log_stale(settlement: Settlement) -> None:
    """Log an outcome that was ignored because its claim had expired; as a warning if the message may arrive twice."""
    sent = settlement.state is DeliveryState.RELAYED or settlement.in_doubt_hop or settlement.recipients is not None
    write = log.warning if sent else log.debug
    # Event queue.stale_settlement: An outcome was ignored because its claim on the delivery had expired. It is a
    #   warning if the message was sent.
    write("queue.stale_settlement", queue_id=settlement.queue_id, copy=settlement.copy)


def _move(
    connection: Connection, totals: TotalsChanges, settlement: Settlement, class_id: str, received_us: int, state: str
) -> None:
    """Change the class of a delivery."""
    connection.execute(
        "UPDATE delivery SET class_id = ?, policy = ? WHERE queue_id = ? AND copy = ?",
        (settlement.class_id, encode_policy(settlement.policy), settlement.queue_id, settlement.copy),
    )
    totals.add(class_id, received_us, state, "")
    totals.add(settlement.class_id, received_us, "", state)


def _build_assignments(settlement: Settlement, at: datetime) -> tuple[str, list[Any]]:
    """Build the SQL assignments, with their values, that write an outcome into a row and so release the claim."""
    columns: dict[str, Any] = {"claimed_by": ""}
    if wait := encode_outcome(settlement):
        columns.update(zip(WAIT_NAMES, wait, strict=True))
    if settlement.lane is not None:
        columns["lane"] = settlement.lane
    if settlement.state is DeliveryState.QUEUED:
        computed = GIVEN_BACK.replace(":at", "?")
        values = [to_us(at)] * computed.count("?")
    else:
        columns |= _list_end_columns(settlement, at)
        computed = "attempts = attempts + ?"
        values = [int(settlement.attempted)]
    return ", ".join([computed, _NEXT_TOKEN, *(f"{name} = ?" for name in columns)]), [*values, *columns.values()]


def _list_end_columns(settlement: Settlement, at: datetime) -> dict[str, Any]:
    due_at = settlement.next_attempt_at
    if settlement.state is DeliveryState.DEFERRED and due_at is None:
        due_at = at
    columns: dict[str, Any] = {
        "state": settlement.state.value,
        "due_at": to_us(due_at) if due_at is not None and not settlement.state.final else None,
        "in_doubt_hop": settlement.in_doubt_hop,
        "delay_notified": settlement.delay_notified,
        "ending": encode_end(settlement, to_us(at)),
    }
    if settlement.hop:
        columns["last_hop"] = settlement.hop
    if settlement.recipients is not None:
        columns["recipients"] = encode_recipients(settlement.recipients)
    return columns


def finish_if_done(connection: Connection, totals: TotalsChanges, queue_id: str, at: datetime) -> None:
    """Delete the mail data of a message if all its deliveries are final. The retention of its history then begins."""
    has_ended = build_end_test(is_sqlite=isinstance(connection, sqlite3.Connection))
    row = connection.execute(
        f"SELECT size_bytes, spool FROM entry e WHERE queue_id = ? AND finished_at IS NULL AND {has_ended}", (queue_id,)
    ).fetchone()
    if row is None:
        return
    size_bytes, spool = row
    connection.execute("DELETE FROM body WHERE queue_id = ?", (queue_id,))
    connection.execute("UPDATE entry SET finished_at = ?, spool = NULL WHERE queue_id = ?", (to_us(at), queue_id))
    totals.finish_entry(size_bytes, spool)
