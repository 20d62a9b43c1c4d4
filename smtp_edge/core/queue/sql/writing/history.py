"""SQL that stores the history of messages that were relayed by cut-through, without having been stored.

The rows are the same as those that a stored message leaves behind. Under load nearly all rows are written here, so
values that never differ are part of the statements and are not sent for each row.
"""

from collections.abc import Sequence

from smtp_edge.core.queue.cut_through import HISTORY_COUNT_MAX, CutThroughResult
from smtp_edge.core.queue.entry import to_us
from smtp_edge.core.queue.sql.schema.connection import Connection
from smtp_edge.core.queue.sql.schema.note_rows import NOTE_CHARACTERS_MAX, build_note_row
from smtp_edge.core.queue.sql.schema.rows import RELAYED, Row, clean_text, encode_entry, encode_recipients
from smtp_edge.core.queue.sql.schema.totals import TotalsChanges
from smtp_edge.core.queue.sql.schema.wait_rows import ANSWERED, encode_end
from smtp_edge.core.queue.sql.writing.insert import (
    INSERT_NOTE,
    accept_key,
    insert_all,
    insert_into,
    release_keys,
)

ENTRY_COLUMNS = "queue_id, origin, accept_key, stored_at, finished_at, received_at, expires_at, size_bytes, document"
DELIVERY_COLUMNS = (
    "queue_id, class_id, received_at, token, attempts, last_hop, last_reply, delay_notified, transfer_token,"
    " recipients, priority, ending"
)
FIXED_COLUMNS = "copy, state, claimed_by, in_doubt_hop, reason"
"""The columns of a delivery that have the same value for every cut-through message."""
FIXED_VALUES = f"0, '{RELAYED}', '', '', '{ANSWERED}'"
"""The values of `FIXED_COLUMNS`, as SQL."""
_INSERT_ENTRY = insert_into("entry", ENTRY_COLUMNS)
_INSERT_DELIVERY = (
    f"INSERT INTO delivery ({FIXED_COLUMNS}, {DELIVERY_COLUMNS})"
    f" VALUES ({FIXED_VALUES}{', ?' * len(DELIVERY_COLUMNS.split(','))})"
)


def record(connection: Connection, totals: TotalsChanges, passed: Sequence[CutThroughResult]) -> None:
    """Insert the rows of messages that were relayed by cut-through."""
    entries, deliveries, notes = prepare_history(connection, totals, passed)
    insert_all(connection, _INSERT_ENTRY, entries, HISTORY_COUNT_MAX)
    insert_all(connection, _INSERT_DELIVERY, deliveries, HISTORY_COUNT_MAX)
    insert_all(connection, INSERT_NOTE, notes, HISTORY_COUNT_MAX)


def prepare_history(
    connection: Connection, totals: TotalsChanges, passed: Sequence[CutThroughResult]
) -> tuple[list[Row], list[Row], list[Row]]:
    """Return the rows of entries, deliveries and notes for cut-through messages, and add them to the totals.

    If an older entry has the same key for recognising repeated transfers, the key is removed from it. Such entries can
    exist: cut-through does not look for a repeat on disk if the peer says that a message is young, and the peer's clock
    may be wrong.
    """
    entries: list[Row] = []
    deliveries: list[Row] = []
    notes: list[Row] = []
    for item in passed:
        entry = item.new.entry
        delivery = item.new.deliveries[0]
        end = item.settlement
        queue_id = entry.queue_id
        data = entry.data
        at_us = to_us(item.at)
        received_us = to_us(entry.received_at)
        entries.append(
            (
                queue_id,
                clean_text(entry.global_id),
                accept_key(item.accept_token, entry.envelope.recipients) if item.accept_token else None,
                at_us,
                at_us,
                received_us,
                to_us(entry.expires_at),
                data.size_bytes,
                encode_entry(entry),
            )
        )
        deliveries.append(
            (
                queue_id,
                end.class_id or delivery.class_id,
                received_us,
                end.token,
                delivery.attempts + 1 if end.attempted else delivery.attempts,
                end.hop,
                clean_text(end.reply[:NOTE_CHARACTERS_MAX]),
                1 if delivery.delay_notified else 0,
                clean_text(delivery.transfer_token),
                encode_recipients(delivery.recipients),
                int(delivery.priority),
                encode_end(end, at_us),
            )
        )
        for note in end.notes:
            notes.append(build_note_row(queue_id, note, 0))  # noqa: PERF401  (a generator is slower for one note)
        if data.path is not None:
            totals.unlinked.append(data.path.name)
    release_keys(connection, [key for _, _, key, *_ in entries if key])
    totals.add_relayed(len(passed))
    return entries, deliveries, notes
