"""Decodes deliveries, and converts between `Wait` and the columns in which it is stored.

    reason       its `WaitReason`
    holds        its holds, as a JSON list
    wait         the rest of it, as a JSON object; empty once the delivery has ended
    stuck        derived from it, so that `health` can count without decoding
    last_reply   derived from it, for searches (`wait_text.py`)
    checksum     of `last_reply`

The column `ending` has the kind, the time and the order of a delivery's `Ending`, separated by blanks.

Release 0.1.0 changes only `last_reply` and the state. The checksum then no longer fits, and the text decides.
"""

import json
import zlib
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from typing import Any

import msgspec

from router.policy import ANY_WAY, RoutePolicy
from router.priority import Priority
from router.value import replace
from router.waiting import WaitReason
from smtp_edge.base.monitoring.error_text import describe_error
from smtp_edge.core.queue import old_rows
from smtp_edge.core.queue.entry import DeliveryState, Ending, EndKind, QueuedDelivery, Settlement, to_us
from smtp_edge.core.queue.sql.schema.connection import Connection
from smtp_edge.core.queue.sql.schema.rows import (
    CLAIMED,
    DEFERRED,
    DELIVERY_NAMES,
    DELIVERY_TYPES,
    FINAL_STATES,
    HELD,
    QUEUED,
    RELAYED,
    CorruptRow,
    DeliveryRow,
    Row,
    clean_text,
    decode_recipients,
    from_us,
    select_among,
    to_json,
)
from smtp_edge.core.queue.wait import BY_OPERATOR, NO_WAIT, Hold, Holder, Wait
from smtp_edge.core.queue.wait_text import CHARACTERS_MAX, parse_ending, parse_text, write_text

WAIT_NAMES = ("last_reply", "reason", "stuck", "holds", "wait", "checksum")
SET_WAIT = ", ".join(f"{name} = ?" for name in WAIT_NAMES)
RECORD_NAMES = "state, class_id, last_reply, reason, holds, wait, checksum"
"""The columns from which a record is decoded."""
WaitColumns = tuple[str, str, str, str, str, int]
"""The values of the columns `WAIT_NAMES`."""
NO_COLUMNS: WaitColumns = ("", "", "", "", "", 0)
ANSWERED = WaitReason.ANSWERED.value
ENDED = WaitReason.ENDED.value
LENGTHS = 1024
"""A checksum modulo this number is the length of its text, by which SQL finds most changed texts without Python."""
OPEN_STATES = (QUEUED, DEFERRED, CLAIMED, HELD)
UNREADABLE = (CorruptRow, ValueError, TypeError, AttributeError, RecursionError)
"""The exceptions that decoding a damaged row can raise."""
RECORDS_KEPT = 64
"""So many records are kept encoded and decoded, because most of a long queue waits for the same few reasons."""
_DEFAULTS = msgspec.to_builtins(NO_WAIT)


@lru_cache(maxsize=RECORDS_KEPT)
def encode_wait(wait: Wait) -> WaitColumns:
    """Encode the record of a delivery that has not ended."""
    text = clean_text(write_text(wait))
    note = wait.refusal and replace(wait.refusal, reply=_clean(wait.refusal.reply))
    own_replies = tuple(replace(own, reply=_clean(own.reply)) for own in wait.own_replies)
    stored = replace(
        wait, reply=_clean(wait.reply), refusal=note, own_replies=own_replies, held_by=_clean(wait.held_by)
    )
    rest = msgspec.to_builtins(replace(stored, reason=WaitReason.NONE, holds=()))
    fields = {name: value for name, value in rest.items() if value != _DEFAULTS[name]}
    holds = [(hold.holder, hold.name, _clean(hold.words)) for hold in wait.holds]
    return (
        text,
        wait.reason.value,
        wait.stuck_key,
        to_json(holds) if holds else "",
        to_json(fields),
        _compute_checksum(text),
    )


def encode_ending(reason: WaitReason, reply: str) -> WaitColumns:
    """Encode what remains of the record when a delivery ends."""
    return _clean(reply), reason.value, "", "", "", 0


def encode_outcome(end: Settlement) -> WaitColumns | None:
    """Encode what a settlement stores of why its delivery waits or has ended. None means that nothing changes."""
    if end.state in FINAL_STATES:  # as `encode_ending` does, without a call for each message
        return clean_text(end.reply)[:CHARACTERS_MAX], ANSWERED if end.attempted else ENDED, "", "", "", 0
    return encode_wait(end.wait) if end.wait is not None else None


def encode_end(end: Settlement, at_us: int) -> str:
    """Encode the column `ending`, which is empty while a delivery waits. It has the time of the last note."""
    if end.state not in FINAL_STATES:
        return ""
    text = write_ending(end.classify_end(), to_us(end.notes[-1].at) if end.notes else at_us)
    return f"{text} {_clean(end.ordered_by)}" if end.ordered_by else text


def write_ending(kind: EndKind, at_us: int) -> str:
    """Encode the column `ending` for a delivery that no order has ended."""
    return f"{kind} {at_us}"


def _decode_end(text: str) -> Ending | None:
    """Decode the column `ending`. Return None if it is empty or damaged, or has a kind of a later release."""
    try:
        kind, at_us, *order = text.split(" ", 2)
        return Ending(EndKind(kind), from_us(int(at_us)), *order)
    except UNREADABLE:
        return None


def decode_holds(text: str) -> tuple[Hold, ...]:
    """Decode the column `holds`. Raises ValueError or TypeError."""
    return tuple(Hold(Holder(holder), name, words) for holder, name, words in json.loads(text)) if text else ()


@lru_cache(maxsize=256)
def decode_policy(text: str) -> RoutePolicy:
    """Decode the column `policy`. Raises ValueError."""
    return msgspec.json.decode(text, type=RoutePolicy) if text else ANY_WAY


def decode_wait(row: DeliveryRow) -> Wait:
    """Decode why a delivery waits, whichever release has written its row. Raises ValueError or TypeError."""
    return decode_record(row.state, row.class_id, row.last_reply, row.reason, row.holds, row.wait, row.checksum)


@lru_cache(maxsize=RECORDS_KEPT)
def decode_record(state: str, class_id: str, text: str, reason: str, holds: str, rest: str, checksum: int) -> Wait:
    """Do what `decode_wait` does, given only the columns `RECORD_NAMES`."""
    held = state == HELD
    if state in FINAL_STATES:
        if reason and not rest:
            return Wait(WaitReason(reason), text)
        return parse_ending(text, relayed=state == RELAYED)
    wait = NO_WAIT
    if rest:
        wait = old_rows.add_obstacle(msgspec.convert(json.loads(rest) | {"reason": reason}, Wait))
    if wait.chosen_class and wait.chosen_class != class_id:  # its route was removed, or release 0.1.0 moved it
        wait = replace(wait, chosen_class="")
    if checksum != _compute_checksum(text):
        return parse_text(text, class_id, held=held, before=replace(wait, holds=decode_holds(holds)))
    return replace(wait, holds=decode_holds(holds) or (BY_OPERATOR,)) if held else wait


def decode_delivery(row: DeliveryRow) -> QueuedDelivery:
    """Decode a delivery from its row. Raises CorruptRow."""
    try:
        return QueuedDelivery(
            queue_id=row.queue_id,
            copy=row.copy,
            class_id=row.class_id,
            recipients=decode_recipients(row.recipients),
            state=DeliveryState(row.state),
            attempts=row.attempts,
            next_attempt_at=None if row.due_at is None else from_us(row.due_at),
            last_hop=row.last_hop,
            wait=decode_wait(row) if row.last_reply or row.wait or row.state == HELD else NO_WAIT,
            in_doubt_hop=row.in_doubt_hop,
            delay_notified=bool(row.delay_notified),
            transfer_token=row.transfer_token,
            priority=Priority(row.priority),
            lane=row.lane,
            policy=decode_policy(row.policy) if row.policy else ANY_WAY,
            ending=_decode_end(row.ending) if row.ending else None,
        )
    except UNREADABLE as error:
        raise CorruptRow(f"delivery {row.queue_id}/{row.copy}: {describe_error(error)}") from error


def add_hold(columns: Mapping[str, Any], hold: Hold) -> Mapping[str, Any]:
    """Return the row of a delivery from another queue with a further hold, unless it has ended or is corrupt."""
    if columns["state"] not in OPEN_STATES:
        return columns
    try:
        wait = decode_wait(DeliveryRow(**{name: columns[name] for name in DELIVERY_TYPES if name in columns}))
    except UNREADABLE:
        wait = NO_WAIT
    held = zip(WAIT_NAMES, encode_wait(wait.hold([hold])), strict=True)
    return {**columns, **dict(held), "state": HELD, "due_at": None}


def upgrade_queue(connection: Connection) -> None:
    """Fill in the columns of all waiting deliveries that release 0.1.0 has changed, so that SQL can count them."""
    changed = f"(length(last_reply) != (checksum & {LENGTHS - 1}) OR holds != '')"
    not_held = [f"state = '{state}' AND {changed}" for state in (QUEUED, DEFERRED, CLAIMED)]
    for condition in (f"state = '{HELD}'", *not_held):
        _upgrade(connection, connection.execute(f"SELECT {DELIVERY_NAMES} FROM delivery WHERE {condition}"))


def upgrade_messages(connection: Connection, queue_ids: Sequence[str]) -> None:
    """Fill in the columns of messages that have come from another queue, which may be that of release 0.1.0."""
    _upgrade(connection, select_among(connection, f"SELECT {DELIVERY_NAMES} FROM delivery WHERE queue_id", queue_ids))


def _upgrade(connection: Connection, rows: Iterable[Row]) -> None:
    """Write the columns `WAIT_NAMES` again for the waiting deliveries among `rows` that an old release changed."""
    changes = []
    for row in (DeliveryRow(*columns) for columns in rows):
        try:
            is_current = row.checksum == _compute_checksum(row.last_reply) and bool(row.holds) == (row.state == HELD)
            if row.state in OPEN_STATES and (not is_current or _is_uncounted(row)):
                changes.append((*encode_wait(decode_wait(row)), *row.key))
        except UNREADABLE:  # counted and logged when it is claimed
            continue
    if changes:
        connection.executemany(f"UPDATE delivery SET {SET_WAIT} WHERE queue_id = ? AND copy = ?", changes)


def _is_uncounted(row: DeliveryRow) -> bool:
    """Return True for a delivery that a store has refused, which releases up to 0.7.0 do not mark as stuck."""
    return not row.stuck and Holder.SINK in row.holds and bool(decode_wait(row).stuck)


def _clean(text: str) -> str:
    return clean_text(text)[:CHARACTERS_MAX]


def _compute_checksum(text: str) -> int:
    """Compute the column `checksum` for a text: its CRC, with its length in the lowest bits (see `LENGTHS`)."""
    return zlib.crc32(text.encode(errors="replace")) * LENGTHS + len(text) % LENGTHS
