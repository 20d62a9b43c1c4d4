"""SQL that maintains the queue: it carries out operators' orders, applies changed routes, and prunes the history."""

from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from itertools import starmap

import msgspec

from router.decision import PEER
from router.priority import NORMAL, WORDS
from smtp_edge.core.queue.entry import (
    ClassGroup,
    DeliveryState,
    EndKind,
    HistoryNote,
    NoteFacts,
    OperatorDecision,
    Rebinding,
    Reclassification,
    to_us,
)
from smtp_edge.core.queue.history_events import (
    HistoryEvent,
)
from smtp_edge.core.queue.notes import note_division
from smtp_edge.core.queue.sql.schema.connection import Connection
from smtp_edge.core.queue.sql.schema.rows import (
    CLAIMED,
    CORRUPT,
    DEFERRED,
    DELIVERY_NAMES,
    DELIVERY_TYPES,
    HELD,
    IS_OPEN,
    QUEUED,
    UNCLAIMED,
    CorruptRow,
    DeliveryRow,
    clean_text,
    decode_recipients,
    encode_policy,
    encode_recipients,
    match_keys,
    split_rows,
)
from smtp_edge.core.queue.sql.schema.totals import TotalsChanges
from smtp_edge.core.queue.sql.schema.wait_rows import (
    OPEN_STATES,
    SET_WAIT,
    WAIT_NAMES,
    decode_delivery,
    encode_wait,
    write_ending,
)
from smtp_edge.core.queue.sql.writing import requests
from smtp_edge.core.queue.sql.writing.insert import add_note
from smtp_edge.core.queue.sql.writing.moved import count_moved
from smtp_edge.core.queue.sql.writing.settle import RowChange, finish_if_done, is_alike, settle_alike


def apply(
    connection: Connection, totals: TotalsChanges, decided: Sequence[OperatorDecision], incarnation: str, at: datetime
) -> list[bool]:
    """Carry out an operator's orders, and return for each whether it was applied.

    Similar orders share their statements, because each statement is a round trip to a database server.
    """
    applied = []
    for some in split_rows(decided):
        endings = _find_unchanged(connection, totals, some, incarnation, at)
        applied += [ending is not None for ending in endings]
        groups: list[list[RowChange]] = []
        for ending in filter(None, endings):
            if not (groups and is_alike(groups[-1][0].settlement, ending.settlement)):
                groups.append([])
            groups[-1].append(ending)
        for group in groups:
            settle_alike(connection, totals, group, at)
    return applied


def _find_unchanged(
    connection: Connection, totals: TotalsChanges, decided: Sequence[OperatorDecision], incarnation: str, at: datetime
) -> list[RowChange | None]:
    """Return the endings of an operator's orders, after splitting off the recipients that are not selected.

    The result has None for a delivery that has changed since it was found, or is final. A final delivery has lost its
    mail data, so no order can revive it.
    """
    keys = [(decision.settlement.queue_id, decision.settlement.copy) for decision in decided]
    condition, values = match_keys(keys)
    found = connection.execute(f"SELECT {DELIVERY_NAMES} FROM delivery WHERE {condition}", values).fetchall()
    rows = {row.key: row for row in starmap(DeliveryRow, found)}
    endings: list[RowChange | None] = []
    for key, decision in zip(keys, decided, strict=True):
        if key not in rows or not _is_as_found(rows[key], decision, incarnation):
            endings.append(None)
            continue
        row = rows.pop(key)
        if decision.division is not None:
            part = _split_off(connection, totals, row, decision.division, at)
            ordered_at = decision.settlement.notes[-1].at if decision.settlement.notes else at
            add_note(connection, row.queue_id, note_division(ordered_at, [part]), row.copy)
        endings.append(RowChange(decision.settlement, row.class_id, row.received_at, row.due_at, row.state))
    return endings


def _is_as_found(row: DeliveryRow, decision: OperatorDecision, incarnation: str) -> bool:
    if decision.before.final or (row.state, row.token) != (decision.before.value, decision.settlement.token):
        return False
    if decision.division is not None and not _has_recipients(row.recipients, decision.division):
        return False  # a change of the routes divides a delivery without a new token
    return row.state != CLAIMED or row.claimed_by == incarnation


def _split_off(
    connection: Connection, totals: TotalsChanges, row: DeliveryRow, division: Reclassification, at: datetime
) -> int:
    """Leave a delivery with the first group of its recipients, and copy it for the second group, without its claim.

    The selected recipients keep the row, so that an order does not meet them again on a later page. Returns the
    number of the new delivery.
    """
    selected, others = division.groups
    copy = _find_next_copy(connection, row.queue_id)
    rest = msgspec.structs.replace(
        row,
        copy=copy,
        token=0,
        claimed_by="",
        transfer_token=clean_text(others.transfer_token),
        recipients=encode_recipients(others.recipients),
    )
    if row.state == CLAIMED:
        is_early = row.due_at is not None and row.due_at > to_us(at)
        rest.state = DEFERRED if is_early else QUEUED
        rest.due_at = row.due_at if is_early else None
    marks = ", ".join("?" * len(DELIVERY_TYPES))
    connection.execute(f"INSERT INTO delivery ({DELIVERY_NAMES}) VALUES ({marks})", msgspec.structs.astuple(rest))
    connection.execute(
        "UPDATE delivery SET recipients = ?, transfer_token = ? WHERE queue_id = ? AND copy = ?",
        (encode_recipients(selected.recipients), clean_text(selected.transfer_token), *row.key),
    )
    totals.add(row.class_id, row.received_at, "", rest.state)
    return copy


def _find_next_copy(connection: Connection, queue_id: str) -> int:
    return int(connection.execute("SELECT max(copy) + 1 FROM delivery WHERE queue_id = ?", (queue_id,)).fetchone()[0])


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
    """Give the corrupt deliveries of these messages the state `after`, and return their number."""
    changed = 0
    ending = "" if after == QUEUED else write_ending(EndKind.REMOVED, to_us(note.at))
    for queue_id in queue_ids:
        rows = connection.execute(
            f"SELECT copy, class_id, received_at FROM delivery WHERE queue_id = ? AND state = '{CORRUPT}'", (queue_id,)
        ).fetchall()
        for copy, class_id, received_us in rows:
            connection.execute(
                "UPDATE delivery SET state = ?, ending = ?, token = token + 1 WHERE queue_id = ? AND copy = ?",
                (after, ending, queue_id, copy),
            )
            totals.add(class_id, received_us, CORRUPT, after)
            add_note(connection, queue_id, note, copy)
        changed += len(rows)
    return changed


# -- changed routes ----------------------------------------------------------------------------------------------------

PART_COLUMNS = ", ".join(("received_at", "attempts", "last_hop", "delay_notified", "lane", *WAIT_NAMES))
"""The columns that each new delivery inherits from the original when a delivery is split."""


def regroup(
    connection: Connection, totals: TotalsChanges, items: Sequence[Reclassification], incarnation: str, at: datetime
) -> int:
    """Move deliveries to other classes after a change of the routes, and return how many were moved."""
    return sum(_regroup_one(connection, totals, item, incarnation, at) for item in items)


def _regroup_one(
    connection: Connection, totals: TotalsChanges, item: Reclassification, incarnation: str, at: datetime
) -> bool:
    """Give a delivery new classes after a change of the routes. Return False if it has changed since this was planned.

    The first part of a split delivery keeps the row, and the others get new rows. Held deliveries stay held. All others
    become due, because they may have waited for a path that is no longer used. `in_doubt_hop` is kept only if the
    delivery is not split, since only then would that hop recognise its token.
    """
    row = connection.execute(
        "SELECT class_id, received_at, state, token, claimed_by, recipients FROM delivery"
        " WHERE queue_id = ? AND copy = ?",
        (item.queue_id, item.copy),
    ).fetchone()
    if row is None:
        return False
    class_id, received_us, state, token, claimed_by, recipients = row
    if item.token:
        is_claim_as_planned = state == CLAIMED and token == item.token and claimed_by == incarnation
    else:
        is_claim_as_planned = state in UNCLAIMED
    if not _has_recipients(recipients, item) or not is_claim_as_planned:
        return False
    after = HELD if state == HELD else QUEUED
    _update_first_part(connection, item, after)
    parts = _add_parts(connection, item, after)
    _bind_parts(connection, item)
    totals.add(class_id, received_us, state, "")
    for group in item.groups:
        totals.add(group.class_id, received_us, "", after)
    for note in item.notes:
        add_note(connection, item.queue_id, note, item.copy)
    names = ", ".join(map(_describe, item.groups))
    rerouted = HistoryNote(at, HistoryEvent.REROUTED, detail=f"{class_id} -> {names}", facts=NoteFacts(parts=parts))
    add_note(connection, item.queue_id, rerouted, item.copy)
    return True


def divide(
    connection: Connection, totals: TotalsChanges, item: Reclassification, incarnation: str, at: datetime
) -> None:
    """Leave a claimed delivery with the first group of its recipients, and queue the others as new deliveries.

    The claim goes on under the next fencing token, so that the outcome for the first group can never end the undivided
    delivery. Nothing changes if the claim is void. A peer would not recognise the new deliveries, so only another hop
    stays in doubt for them.
    """
    key = item.queue_id, item.copy
    row = connection.execute(
        "SELECT class_id, received_at, in_doubt_hop FROM delivery"
        f" WHERE queue_id = ? AND copy = ? AND token = ? AND claimed_by = ? AND state = '{CLAIMED}'",
        (*key, item.token, incarnation),
    ).fetchone()
    if row is None:
        return
    class_id, received_us, in_doubt_hop = row
    part = item.groups[0]
    connection.execute(
        f"UPDATE delivery SET recipients = ?, transfer_token = ?, token = token + 1, {SET_WAIT}"
        " WHERE queue_id = ? AND copy = ?",
        (encode_recipients(part.recipients), clean_text(part.transfer_token), *encode_wait(item.wait), *key),
    )
    parts = _add_parts(connection, item, QUEUED, "" if in_doubt_hop.startswith(PEER) else in_doubt_hop)
    add_note(connection, item.queue_id, note_division(at, parts), item.copy)
    for _ in parts:
        totals.add(class_id, received_us, "", QUEUED)


def rebind(connection: Connection, _totals: TotalsChanges, item: Rebinding) -> None:
    """Store the new binding of a delivery that has not ended. Its state and its claim stay as they are."""
    key = item.delivery.queue_id, item.delivery.copy
    query = f"SELECT {DELIVERY_NAMES} FROM delivery WHERE queue_id = ? AND copy = ? AND state IN {OPEN_STATES}"
    if (row := connection.execute(query, key).fetchone()) is None:
        return
    with suppress(CorruptRow):  # counted and logged when it is claimed
        stored = decode_delivery(DeliveryRow(*row))
        if (rebound := item.apply_to(stored)) is not stored:
            connection.execute(
                f"UPDATE delivery SET {SET_WAIT} WHERE queue_id = ? AND copy = ?", (*encode_wait(rebound.wait), *key)
            )


def _describe(group: ClassGroup) -> str:
    return group.class_id if group.priority is NORMAL else f"{group.class_id} (priority {WORDS[group.priority]})"


def _has_recipients(recipients: str, item: Reclassification) -> bool:
    try:
        return decode_recipients(recipients) == item.recipients
    except CorruptRow:  # counted and logged when it is claimed
        return False


def _update_first_part(connection: Connection, item: Reclassification, after: str) -> None:
    """Give the row of a delivery the first of its new groups of recipients, and the state `after`."""
    group = item.groups[0]
    parted = len(item.groups) > 1
    connection.execute(
        "UPDATE delivery SET class_id = ?, priority = ?, policy = ?, recipients = ?, transfer_token = ?, state = ?,"
        " due_at = NULL, claimed_by = '', in_doubt_hop = CASE WHEN ? THEN '' ELSE in_doubt_hop END"
        " WHERE queue_id = ? AND copy = ?",
        (
            group.class_id,
            int(group.priority),
            encode_policy(group.policy),
            encode_recipients(group.recipients),
            clean_text(group.transfer_token),
            after,
            parted,
            item.queue_id,
            item.copy,
        ),
    )


def _bind_parts(connection: Connection, item: Reclassification) -> None:
    """Store the records of the new groups that have one of their own. Their transfer tokens tell their rows apart."""
    for group in item.groups:
        if group.wait is not None:
            connection.execute(
                f"UPDATE delivery SET {SET_WAIT} WHERE queue_id = ? AND transfer_token = ? AND {IS_OPEN}",
                (*encode_wait(group.wait), item.queue_id, clean_text(group.transfer_token)),
            )


def _add_parts(connection: Connection, item: Reclassification, after: str, in_doubt_hop: str = "") -> tuple[int, ...]:
    """Insert a delivery in the state `after` for each new group of recipients but the first. Return their numbers."""
    groups = item.groups[1:]
    first = _find_next_copy(connection, item.queue_id) if groups else 0
    for part, group in enumerate(groups, first):
        connection.execute(
            f"INSERT INTO delivery (queue_id, copy, class_id, state, token, claimed_by, in_doubt_hop,"
            f" priority, policy, transfer_token, recipients, {PART_COLUMNS})"
            " SELECT queue_id, :part, :class_id, :state, 0,"
            f" '', :in_doubt_hop, :priority, :policy, :token, :recipients, {PART_COLUMNS} FROM delivery"
            " WHERE queue_id = :queue_id AND copy = :copy",
            {
                "queue_id": item.queue_id,
                "copy": item.copy,
                "part": part,
                "class_id": group.class_id,
                "state": after,
                "in_doubt_hop": in_doubt_hop,
                "priority": int(group.priority),
                "policy": encode_policy(group.policy),
                "token": clean_text(group.transfer_token),
                "recipients": encode_recipients(group.recipients),
            },
        )
    return tuple(range(first, first + len(groups)))


# -- old history -------------------------------------------------------------------------------------------------------

END_OF_TIME_US = 2**63 - 1


def prune(
    connection: Connection,
    totals: TotalsChanges,
    before: datetime,
    excess: int,
    limit: int,
    keys_before: datetime,
    from_us: int,
) -> tuple[int, int, int]:
    """Delete the history of up to `limit` finished messages, oldest first.

    A message is deleted if it finished earlier than `before`, or is among the `excess` oldest. One with the token of an
    HTTP request must also have been stored before `keys_before`. Returns the number of messages, the number of deleted
    rows in all tables, and the `from_us` for the next step, with which that step does not read the spared rows again.
    """
    before_us = to_us(before)
    finished = connection.execute(
        "SELECT queue_id, finished_at FROM entry WHERE finished_at >= ? AND finished_at < ?"
        f" AND (accept_key IS NULL OR stored_at < ? OR substr(accept_key, 1, {len(requests.PREFIX)}) <> ?)"
        " ORDER BY finished_at LIMIT ?",
        (from_us, END_OF_TIME_US if excess else before_us, to_us(keys_before), requests.PREFIX, limit),
    ).fetchall()
    over = [queue_id for number, (queue_id, at_us) in enumerate(finished) if number < excess or at_us < before_us]
    rows = sum(forget(connection, totals, part) for part in split_rows(over))
    if finished:
        _, from_us = finished[-1]
    return len(over), rows, from_us


def forget(connection: Connection, totals: TotalsChanges, queue_ids: Sequence[str]) -> int:
    """Delete finished messages with their history and transfer keys, and return the number of deleted rows."""
    condition = f"queue_id IN ({', '.join('?' * len(queue_ids))})"
    deliveries = f"SELECT class_id, received_at, state FROM delivery WHERE {condition}"
    rows = connection.execute(deliveries, queue_ids).fetchall()
    if DeliveryState.FAILED in {state for _, _, state in rows}:
        count_moved(connection, totals, queue_ids, sign=-1)
    for class_id, received_us, state in rows:
        totals.add(class_id, received_us, state, "")
    totals.finished -= len(queue_ids)
    return sum(
        connection.execute(f"DELETE FROM {table} WHERE {condition}", queue_ids).rowcount
        for table in ("note", "delivery", "entry")
    )
