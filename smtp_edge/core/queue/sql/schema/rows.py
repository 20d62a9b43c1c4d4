"""The tables of the queue, and the conversion between values and rows.

    entry      one per message, kept until its history is pruned; `finished_at` is NULL while it is undelivered
    body       its mail data (only the header if the data is spooled), removed when all its deliveries are final
    delivery   one per destination class; `token` is the fencing token, `claimed_by` the process that claimed it;
               `wait_rows.py` describes the columns that say why it waits
    note       the history (`note_rows.py`)

Times are microseconds since 1970. Fields that are only read together (envelope, trace, Received) are one JSON document,
so that a new field needs no new column. A row that cannot be decoded raises CorruptRow.
"""

import json
from collections.abc import Callable, Iterator, Sequence
from datetime import datetime, timedelta
from itertools import starmap
from pathlib import Path
from typing import Any, cast

import msgspec

from router.policy import ANY_WAY, RoutePolicy
from smtp_edge.base.monitoring.error_text import describe_error
from smtp_edge.base.smtp.headers.message_id import find_message_id
from smtp_edge.core.queue import old_rows
from smtp_edge.core.queue.entry import (
    EPOCH_AT,
    EVENTS_BODY_TYPE,
    DeliveryState,
    EntryKind,
    Key,
    QueueEntry,
    Submitter,
    imply_origin,
)
from smtp_edge.core.queue.sql.schema.connection import Connection
from smtp_edge.envelope import BodyType, Envelope, MailData, Notify, Origin, Original, Recipient

SCHEMA_VERSION = 2
PAGE_BYTES = 8192
ROWS_TOGETHER = 64
"""Most rows in one statement. SQLite allows 32,766 values."""
CORRUPT = "corrupt"
"""State of a delivery that cannot be read: it is counted and shown, but not attempted."""
QUEUED = DeliveryState.QUEUED.value
CLAIMED = DeliveryState.CLAIMED.value
DEFERRED = DeliveryState.DEFERRED.value
HELD = DeliveryState.HELD.value
RELAYED = DeliveryState.RELAYED.value
UNCLAIMED = (QUEUED, DEFERRED, HELD)
FINAL_STATES = tuple(state.value for state in DeliveryState if state.final)
IS_OPEN = f"state NOT IN {FINAL_STATES}"
"""An SQL condition for the deliveries that have not ended."""
BODY_TABLE = """\
CREATE TABLE body (queue_id TEXT PRIMARY KEY, header_bytes INTEGER NOT NULL, content BLOB NOT NULL);
"""
SCHEMA = f"""
CREATE TABLE entry (
    queue_id TEXT PRIMARY KEY, origin TEXT NOT NULL, accept_key TEXT, stored_at INTEGER NOT NULL,
    received_at INTEGER NOT NULL, expires_at INTEGER NOT NULL, finished_at INTEGER,
    size_bytes INTEGER NOT NULL, spool TEXT, document TEXT NOT NULL
);
CREATE UNIQUE INDEX entry_accept_key ON entry (accept_key) WHERE accept_key IS NOT NULL;
CREATE INDEX entry_origin ON entry (origin);
CREATE INDEX entry_spool ON entry (spool) WHERE spool IS NOT NULL;
CREATE INDEX entry_finished ON entry (finished_at) WHERE finished_at IS NOT NULL;
{BODY_TABLE}CREATE TABLE delivery (
    queue_id TEXT NOT NULL, copy INTEGER NOT NULL, class_id TEXT NOT NULL, received_at INTEGER NOT NULL,
    state TEXT NOT NULL, token INTEGER NOT NULL, claimed_by TEXT NOT NULL, attempts INTEGER NOT NULL, due_at INTEGER,
    last_hop TEXT NOT NULL, last_reply TEXT NOT NULL, in_doubt_hop TEXT NOT NULL, delay_notified INTEGER NOT NULL,
    transfer_token TEXT NOT NULL, recipients TEXT NOT NULL,
    PRIMARY KEY (queue_id, copy)
) WITHOUT ROWID;
CREATE INDEX delivery_class_queued ON delivery (class_id, received_at) WHERE state = 'queued';
CREATE INDEX delivery_due ON delivery (due_at) WHERE state = 'deferred';
CREATE INDEX delivery_class_due ON delivery (class_id, due_at) WHERE state = 'deferred';
CREATE INDEX delivery_claimed ON delivery (queue_id) WHERE state = 'claimed';
CREATE TABLE note (
    queue_id TEXT NOT NULL, at INTEGER NOT NULL, event TEXT NOT NULL,
    hop TEXT NOT NULL, reply TEXT NOT NULL, detail TEXT NOT NULL
);
CREATE INDEX note_queue_id ON note (queue_id);
"""
ADDITIONS = {
    "lane": """
ALTER TABLE delivery ADD COLUMN priority INTEGER NOT NULL DEFAULT 0;
ALTER TABLE delivery ADD COLUMN lane INTEGER NOT NULL DEFAULT 0;
DROP INDEX IF EXISTS delivery_class_queued;
CREATE INDEX delivery_lane_queued ON delivery (priority, class_id, lane, received_at, queue_id, copy)
    WHERE state = 'queued';
CREATE INDEX delivery_lane_due ON delivery (priority, class_id, lane, due_at, queue_id, copy) WHERE state = 'deferred';
CREATE INDEX delivery_held ON delivery (queue_id) WHERE state = 'held'
""",
    "checksum": """
ALTER TABLE delivery ADD COLUMN policy TEXT NOT NULL DEFAULT '';
ALTER TABLE delivery ADD COLUMN reason TEXT NOT NULL DEFAULT '';
ALTER TABLE delivery ADD COLUMN stuck TEXT NOT NULL DEFAULT '';
ALTER TABLE delivery ADD COLUMN holds TEXT NOT NULL DEFAULT '';
ALTER TABLE delivery ADD COLUMN wait TEXT NOT NULL DEFAULT '';
ALTER TABLE delivery ADD COLUMN checksum INTEGER NOT NULL DEFAULT 0
""",
    "ending": """
ALTER TABLE delivery ADD COLUMN ending TEXT NOT NULL DEFAULT '';
ALTER TABLE note ADD COLUMN facts TEXT
""",
}
"""The statements that complete `SCHEMA`. Each group runs when a queue without the column in its key is opened.

They need no new schema version, because the last release can still use the tables. In PostgreSQL a new version would
keep its nodes from taking over this node's mail.
"""
AGE_INDEX_NAME = "delivery_lane_age"
AGE_INDEX = f"""\
CREATE INDEX IF NOT EXISTS {AGE_INDEX_NAME} ON delivery (priority, class_id, lane, queue_id, copy, due_at)
    WHERE state = 'deferred'
"""
"""Lets a wake-up find the oldest deferred mail of a lane without sorting the lane. Queues of 0.10.0 lack it."""


class DeliveryRow(msgspec.Struct, gc=False):
    """The columns of the table `delivery` in their order. Statements take their lists of columns from here.

    Those with a default are missing in the tables, copies and export files of some earlier releases.
    """

    queue_id: str
    copy: int
    class_id: str
    received_at: int
    state: str
    token: int
    claimed_by: str
    attempts: int
    due_at: int | None
    last_hop: str
    last_reply: str
    in_doubt_hop: str
    delay_notified: bool
    transfer_token: str
    recipients: str
    priority: int = 0
    lane: int = 0
    policy: str = ""
    reason: str = ""
    stuck: str = ""
    holds: str = ""
    wait: str = ""
    checksum: int = 0
    ending: str = ""

    @property
    def key(self) -> Key:
        return self.queue_id, self.copy


_DELIVERY_FIELDS = msgspec.structs.fields(DeliveryRow)
DELIVERY_TYPES = {field.name: field.type for field in _DELIVERY_FIELDS}
DELIVERY_DEFAULTS = {field.name: field.default for field in _DELIVERY_FIELDS if not field.required}
DELIVERY_NAMES = ", ".join(DELIVERY_TYPES)
ENTRY_COLUMNS = "e.queue_id, e.origin, e.received_at, e.expires_at, e.size_bytes, e.spool, e.document"
BODY_COLUMNS = "b.header_bytes, b.content"
DELIVERY_COLUMNS = ", ".join(f"d.{name}" for name in DELIVERY_TYPES)
ENTRY_WIDTH = 7
"""The number of `ENTRY_COLUMNS`."""
_NOT_DUE = "CASE WHEN due_at > :at THEN"
GIVEN_BACK = f"state = {_NOT_DUE} '{DEFERRED}' ELSE '{QUEUED}' END, due_at = {_NOT_DUE} due_at END"
"""SQL assignments that undo a claim. A delivery that was claimed before its time is deferred again."""


_encode = msgspec.json.Encoder().encode
_encode_escaped = json.JSONEncoder(separators=(",", ":")).encode

Row = Sequence[Any]
_Packed = list[tuple[str, str, Notify]]
FindFile = Callable[[str], Path]
"""A function that returns the path of a spool file, given its name."""


def split_rows[T](rows: Sequence[T]) -> Iterator[Sequence[T]]:
    """Yield slices of `ROWS_TOGETHER` rows. Fewer statements mean fewer thread switches or round trips to a server."""
    for start in range(0, len(rows), ROWS_TOGETHER):
        yield rows[start : start + ROWS_TOGETHER]


def select_among(connection: Connection, query: str, values: Sequence[Any]) -> Iterator[Any]:
    """Yield the rows of `query IN (values)`, however many values there are."""
    for some in split_rows(values):
        yield from connection.execute(f"{query} IN ({', '.join('?' * len(some))})", some).fetchall()


def match_keys(keys: Sequence[Key]) -> tuple[str, list[Any]]:
    """Build an SQL condition, with its values, that finds deliveries by their keys.

    The two IN lists make PostgreSQL use the primary key. With the OR alternatives alone it would read the whole index.
    """
    queue_ids = list({queue_id for queue_id, _ in keys})
    copies = list({copy for _, copy in keys})
    condition = f"queue_id IN ({', '.join('?' * len(queue_ids))}) AND copy IN ({', '.join('?' * len(copies))})"
    if len(queue_ids) == 1 or len(copies) == 1:
        return condition, [*queue_ids, *copies]
    pairs = " OR ".join(["(queue_id = ? AND copy = ?)"] * len(keys))
    return f"{condition} AND ({pairs})", [*queue_ids, *copies, *(value for key in keys for value in key)]


def build_end_test(*, is_sqlite: bool) -> str:
    """Build an SQL condition that all deliveries of the entry `e` have ended.

    It rarely reads the thousands of deliveries of a list: some are claimed, which an index shows, or the last is open.
    """
    index = "INDEXED BY delivery_claimed" if is_sqlite else ""
    return f"""coalesce(
     (SELECT 1 FROM delivery {index} WHERE queue_id = e.queue_id AND state = '{CLAIMED}' LIMIT 1),
     (SELECT 1 FROM delivery WHERE queue_id = e.queue_id AND {IS_OPEN} ORDER BY copy DESC LIMIT 1)) IS NULL"""


class CorruptRow(Exception):
    """A row cannot be decoded; `str()` says why."""


def from_us(number: int) -> datetime:
    """Convert microseconds since 1970 to an aware UTC time. Raises CorruptRow if the number is out of range."""
    try:
        return EPOCH_AT + timedelta(microseconds=number)
    except (OverflowError, TypeError) as error:
        raise CorruptRow(f"impossible time {number!r}") from error


def clean_text(text: str) -> str:
    """Make outside text storable: NUL and characters that UTF-8 cannot encode are replaced with `?`."""
    return (text if text.isascii() else text.encode("utf-8", "replace").decode()).replace("\0", "?")


def to_json(value: object) -> str:
    """Encode a value as JSON in printable ASCII, which searches expect. msgspec is faster, but escapes less."""
    try:
        text = _encode(value).decode("ascii")
    except UnicodeError:
        return _encode_escaped(msgspec.to_builtins(value))
    return text.replace("\x7f", "\\u007f")


def from_json[T](text: str, decoder: msgspec.json.Decoder[T]) -> T:
    """Decode what `to_json` has written. Raises ValueError, TypeError or RecursionError."""
    try:
        return decoder.decode(text)
    except msgspec.DecodeError:  # msgspec refuses lone surrogates, which stand for bytes that are not UTF-8
        return cast("T", msgspec.convert(json.loads(text), decoder.type))


class _Document(msgspec.Struct, gc=False, omit_defaults=True):
    """The fields of an entry that are stored as one JSON document."""

    sender: str
    recipients: _Packed
    body_type: str
    smtputf8: bool
    envid: str
    ret: str
    requiretls: bool
    verp: bool
    verp_key: str
    trace: tuple[str, ...]
    received_field: str
    client: str
    user: str
    stranger: bool
    selected: tuple[str, ...]
    message_id: str
    subject: str = ""
    first_client: str = ""
    """The `submitter` of a message that came from a peer or was expanded, which has its login."""
    original: Original | None = None
    generation: int = 0
    is_unedited: bool = False
    written_by: Origin | None = None
    """The origin, unless the fields above imply it."""
    parent_id: str = ""
    kind: EntryKind = EntryKind.CLIENT
    client_address: str | None = None
    """None in the documents of 0.14.0 and earlier, which also lack the two fields before it."""


class _StoredDocument(_Document):
    """A document as it is read. Those of early releases lack some fields."""

    requiretls: bool = False
    verp: bool = False
    verp_key: str = ""
    trace: tuple[str, ...] = ()
    received_field: str = ""
    client: str = ""
    user: str = ""
    stranger: bool = False
    selected: tuple[str, ...] = ()
    message_id: str = ""


_DOCUMENT = msgspec.json.Decoder(_StoredDocument)
_RECIPIENTS = msgspec.json.Decoder(_Packed)


def encode_entry(entry: QueueEntry) -> str:
    """Encode the JSON document of an entry."""
    envelope = entry.envelope
    origin = entry.written_by
    first_client = entry.submitter if entry.trace or entry.parent_id else ""
    implied = imply_origin(envelope.sender, _read_login(first_client, entry.user), entry.stranger, origin.selected)
    return to_json(
        _Document(
            envelope.sender,
            _pack_recipients(envelope.recipients),
            EVENTS_BODY_TYPE if entry.has_events else envelope.body_type,
            envelope.smtputf8,
            envelope.envid,
            envelope.ret,
            envelope.requiretls,
            envelope.verp,
            envelope.verp_key,
            entry.trace,
            entry.received_field.decode("latin-1"),
            entry.client,
            entry.user,
            entry.stranger,
            origin.selected,
            find_message_id(entry.received_field + entry.data.header),
            entry.subject,
            first_client,
            entry.original,
            entry.generation,
            entry.is_unedited,
            None if origin == implied else origin,
            entry.parent_id,
            entry.kind,
            entry.client_address,
        )
    )


def encode_policy(policy: RoutePolicy) -> str:
    """Encode the column `policy`, which is empty for a route that demands nothing."""
    return "" if policy == ANY_WAY else to_json(policy)


def encode_recipients(recipients: Sequence[Recipient]) -> str:
    return to_json(_pack_recipients(recipients))


def decode_recipients(text: str) -> tuple[Recipient, ...]:
    """Decode the column `recipients` of a delivery. Raises CorruptRow."""
    try:
        return _unpack_recipients(from_json(text, _RECIPIENTS))
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise CorruptRow(f"recipients: {describe_error(error)}") from error


def encode_body(data: MailData) -> tuple[int, bytes]:
    """Return the columns `header_bytes` and `content`. The content of spooled mail data is only its header.

    `header_bytes` is 0 if the header is not the beginning of the inline data.
    """
    if data.inline is None:
        return len(data.header), data.header
    return (len(data.header) if data.inline.startswith(data.header) else 0), data.inline


def decode_entry(row: Row, body: Row | None, find_file: FindFile) -> QueueEntry:
    """Decode an entry from its row. Without `body` the mail data is empty, but has its true size. Raises CorruptRow."""
    queue_id, global_id, received_at, expires_at, size_bytes, spooled, document = row
    try:
        fields = from_json(document, _DOCUMENT)
        if fields.client_address is None:
            _complete_old(fields)
        has_events = fields.body_type == EVENTS_BODY_TYPE
        envelope = Envelope(
            sender=fields.sender,
            recipients=_unpack_recipients(fields.recipients),
            body_type=BodyType.SEVEN_BIT if has_events else BodyType(fields.body_type),
            smtputf8=fields.smtputf8,
            envid=fields.envid,
            ret=fields.ret,
            requiretls=fields.requiretls,
            verp=fields.verp,
            verp_key=fields.verp_key,
        )
        return QueueEntry(
            queue_id=queue_id,
            received_at=from_us(received_at),
            expires_at=from_us(expires_at),
            envelope=envelope,
            data=MailData(size_bytes, b"") if body is None else decode_body(size_bytes, spooled, body, find_file),
            trace=fields.trace,
            global_id=global_id,
            received_field=fields.received_field.encode("latin-1"),
            client=fields.client,
            written_by=fields.written_by or _imply_origin(fields),
            client_address=fields.client_address or "",
            has_events=has_events,
            original=fields.original,
            generation=fields.generation,
            is_unedited=fields.is_unedited,
            parent_id=fields.parent_id,
            kind=fields.kind,
        )
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise CorruptRow(f"entry {queue_id}: {describe_error(error)}") from error


def _imply_origin(fields: _Document) -> Origin:
    """Return the origin of a document that states none."""
    return imply_origin(fields.sender, _read_login(fields.first_client, fields.user), fields.stranger, fields.selected)


def _read_login(first_client: str, user: str) -> str:
    return Submitter.decode(first_client).login if first_client else user


def _complete_old(fields: _Document) -> None:
    """Fill in the fields that an earlier release has stored only as text."""
    fields.parent_id = old_rows.read_parent_id(fields.client)
    is_from_peer = bool(fields.trace)
    fields.kind, fields.client_address = old_rows.read_submitter(
        fields.first_client, fields.client, is_from_peer=is_from_peer
    )
    if fields.written_by is None and old_rows.has_strangers_text(fields.client):
        fields.written_by = Origin(fields.sender, stranger=True, stranger_wrote_from=True)


def decode_body(size_bytes: int, spooled: str | None, body: Row, find_file: FindFile) -> MailData:
    """Decode mail data from its row. Raises CorruptRow if the size is wrong or the spool file is missing."""
    header_bytes, content = body
    if not isinstance(content, bytes):
        raise CorruptRow("no mail data")
    if spooled is None:
        if len(content) != size_bytes:
            raise CorruptRow(f"mail data has {len(content)} bytes instead of {size_bytes}")
        return MailData(size_bytes, inline=content, header=content[:header_bytes])
    path = find_file(spooled)
    try:
        actual_bytes = path.stat().st_size
    except PermissionError:  # the file may be whole, and an attempt reports that it cannot be read
        actual_bytes = size_bytes
    except OSError as error:
        raise CorruptRow(f"spool file {spooled}: {error.strerror}") from error
    if actual_bytes != size_bytes:
        raise CorruptRow(f"spool file {spooled} has {actual_bytes} bytes instead of {size_bytes}")
    return MailData(size_bytes, path=path, header=content)


def _pack_recipients(recipients: Sequence[Recipient]) -> _Packed:
    return [(recipient.address, recipient.orcpt, recipient.notify) for recipient in recipients]


def _unpack_recipients(packed: _Packed) -> tuple[Recipient, ...]:
    return tuple(starmap(Recipient, packed))
