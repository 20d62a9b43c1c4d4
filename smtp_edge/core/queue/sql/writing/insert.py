"""SQL that inserts a message into the queue: its entry, its mail data, its deliveries and its lines of history.

The functions also record their effect in a `TotalsChanges`, which updates the counts in memory after the commit.
"""

import hashlib
from collections.abc import Mapping, Sequence
from datetime import datetime
from functools import reduce
from operator import iadd
from typing import NamedTuple

from router.policy import ANY_WAY
from smtp_edge.core.queue.entry import (
    FRESH_TOKEN,
    Claim,
    HistoryNote,
    NewEntry,
    QueuedDelivery,
    QueueEntry,
    Stored,
    claim_fresh,
    to_us,
)
from smtp_edge.core.queue.sql.schema.connection import Connection
from smtp_edge.core.queue.sql.schema.note_rows import NOTE_COLUMNS, build_note_row
from smtp_edge.core.queue.sql.schema.rows import (
    CLAIMED,
    DELIVERY_NAMES,
    ROWS_TOGETHER,
    Row,
    clean_text,
    encode_body,
    encode_entry,
    encode_policy,
    encode_recipients,
    select_among,
    split_rows,
)
from smtp_edge.core.queue.sql.schema.totals import TotalsChanges
from smtp_edge.core.queue.sql.schema.wait_rows import NO_COLUMNS, encode_wait
from smtp_edge.core.queue.sql.writing.custody import read_custody
from smtp_edge.core.queue.wait import NO_WAIT
from smtp_edge.envelope import Recipient

EXACT_ROWS_MAX = 16
"""Up to this many rows are inserted with one statement, whatever their number is (see `insert_all`)."""


class KnownTransfer(NamedTuple):
    """The queue entry, waiting or finished, that was stored when a peer transferred a message to this node."""

    queue_id: str
    relays: int
    """The number of nodes that the message had passed before this one."""

    def covers(self, offered: QueueEntry) -> bool:
        """Return True if `offered` is a repeat of this transfer, so that it can be confirmed without being stored.

        An offer with a longer trace is not a repeat. It may come from the very node to which this one passed the
        message, and confirming it without storing it would destroy the last copy.
        """
        return self.relays >= len(offered.trace)


def put(
    connection: Connection, totals: TotalsChanges, new: NewEntry, *, accept_token: str, incarnation: str, at: datetime
) -> Stored:
    """Insert a new message, unless it repeats an earlier transfer from a peer.

    If `incarnation`, the id of this process, is given, its deliveries are stored as claimed.
    """
    key = accept_key(accept_token, new.entry.envelope.recipients) if accept_token else None
    if key is not None and (known := find_transfers(connection, [key]).get(key)):
        if known.covers(new.entry):
            return Stored(duplicate_of=known.queue_id)
        release_keys(connection, [key])
    rows = NewRows()
    claims = rows.add(totals, new, key, incarnation, to_us(at))
    rows.insert(connection)
    return Stored(claims)


def accept_key(accept_token: str, recipients: Sequence[Recipient]) -> str:
    """Build the key by which a repeated transfer is recognised: its token and a digest of its recipients.

    If a sender repeats a token with other recipients (those refused the first time), it is a different transfer: a
    second copy is better than a forgotten recipient.
    """
    addresses = sorted([recipient.address for recipient in recipients])
    digest = hashlib.sha256("\0".join(addresses).encode("utf-8", "surrogatepass")).hexdigest()
    return f"{accept_token} {digest[:16]}"


def find_transfers(connection: Connection, keys: Sequence[str]) -> dict[str, KnownTransfer]:
    """Return the transfers that this node has received under these keys (`accept_key`)."""
    rows = select_among(connection, "SELECT accept_key, queue_id, document FROM entry WHERE accept_key", keys)
    return {key: KnownTransfer(queue_id, read_custody(document).relays) for key, queue_id, document in rows}


def release_keys(connection: Connection, keys: Sequence[str]) -> None:
    """Remove these transfer keys from stored entries, so that newer entries of the same messages can use them."""
    for some in split_rows(keys):
        connection.execute(
            f"UPDATE entry SET accept_key = NULL WHERE accept_key IN ({', '.join('?' * len(some))})", some
        )


def release_older_keys(connection: Connection, documents: Mapping[str, str]) -> None:
    """Free the transfer keys of entries that come from another queue, given with their documents, if they are newer.

    This node may have had such a message earlier on its way. Only the later entry can answer for the later transfer.
    """
    known = find_transfers(connection, list(documents))
    release_keys(connection, [key for key in known if known[key].relays < read_custody(documents[key]).relays])


def insert_all(connection: Connection, insert: str, rows: Sequence[Row], count_max: int = ROWS_TOGETHER) -> None:
    """Insert many rows with few statements.

    Each statement releases and retakes the GIL, so one statement for each row would waste most of the time on thread
    switches. Above `EXACT_ROWS_MAX`, a statement has a power of two of rows, so that few different ones are compiled.
    """
    into, _, values = insert.partition(" VALUES ")
    start = 0
    while left := len(rows) - start:
        count = min(count_max, left if left <= EXACT_ROWS_MAX else 1 << (left.bit_length() - 1))
        together = f"{into} VALUES {', '.join([values] * count)}"
        cells: list[object] = reduce(iadd, rows[start : start + count], [])  # the fastest way to flatten the rows
        connection.execute(together, cells)
        start += count


class NewRows:
    """Collects the rows of new entries, so that they can be inserted with one statement for each table."""

    def __init__(self) -> None:
        self.entries: list[Row] = []
        self.bodies: list[Row] = []
        self.deliveries: list[Row] = []

    def add(
        self, totals: TotalsChanges, new: NewEntry, key: str | None, incarnation: str, at_us: int
    ) -> tuple[Claim, ...]:
        """Add an entry. If `incarnation`, the id of this process, is given, claim its deliveries and return them."""
        entry = new.entry
        self.entries.append(build_entry_row(entry, key=key, stored_us=at_us))
        self.bodies.append((entry.queue_id, *encode_body(entry.data)))
        totals.add_entry(entry.data)
        token = FRESH_TOKEN if incarnation else 0
        for delivery in new.deliveries:
            state = CLAIMED if incarnation else delivery.state.value
            self.deliveries.append(build_delivery_row(entry, delivery, state, token, incarnation))
            totals.add(delivery.class_id, to_us(entry.received_at), "", state)
        return claim_fresh(new) if incarnation else ()

    def insert(self, connection: Connection) -> None:
        if not self.entries:
            return
        insert_all(connection, INSERT_ENTRY, self.entries)
        insert_all(connection, INSERT_BODY, self.bodies)
        insert_all(connection, INSERT_DELIVERY, self.deliveries)


def add_note(connection: Connection, queue_id: str, note: HistoryNote, copy: int | None = None) -> None:
    """Add a row of history about the delivery `copy`, or else about the whole message."""
    connection.execute(INSERT_NOTE, build_note_row(queue_id, note, copy))


# -- rows -------------------------------------------------------------------------------------------------------------

ENTRY_COLUMNS = (
    "queue_id, origin, accept_key, stored_at, received_at, expires_at, finished_at, size_bytes, spool, document"
)


def insert_into(table: str, columns: str) -> str:
    """Build the statement that inserts one row with these columns."""
    return f"INSERT INTO {table} ({columns}) VALUES ({', '.join('?' * len(columns.split(',')))})"


INSERT_ENTRY = insert_into("entry", ENTRY_COLUMNS)
INSERT_BODY = insert_into("body", "queue_id, header_bytes, content")
INSERT_DELIVERY = insert_into("delivery", DELIVERY_NAMES)
INSERT_NOTE = insert_into("note", NOTE_COLUMNS)


def build_entry_row(entry: QueueEntry, *, key: str | None, stored_us: int) -> Row:
    path = entry.data.path
    return (
        entry.queue_id,
        clean_text(entry.global_id),
        key,
        stored_us,
        to_us(entry.received_at),
        to_us(entry.expires_at),
        None,
        entry.data.size_bytes,
        path.name if path is not None else None,
        encode_entry(entry),
    )


def build_delivery_row(entry: QueueEntry, delivery: QueuedDelivery, state: str, token: int, claimed_by: str) -> Row:
    """Return the values of a `DeliveryRow`."""
    text, *wait = NO_COLUMNS if delivery.wait is NO_WAIT else encode_wait(delivery.wait)
    return (
        delivery.queue_id,
        delivery.copy,
        delivery.class_id,
        to_us(entry.received_at),
        state,
        token,
        claimed_by,
        delivery.attempts,
        to_us(delivery.next_attempt_at) if delivery.next_attempt_at else None,
        delivery.last_hop,
        text,
        delivery.in_doubt_hop,
        delivery.delay_notified,
        clean_text(delivery.transfer_token),
        encode_recipients(delivery.recipients),
        int(delivery.priority),
        delivery.lane,
        "" if delivery.policy is ANY_WAY else encode_policy(delivery.policy),
        *wait,
        "",
    )
