"""Copies everything readable of a damaged queue into a new one. Nothing is thrown away.

    found                                             result
    message, mail data and deliveries                 unchanged; interrupted attempts are handled by the next start
    message and mail data, deliveries may be lost     these, and one held delivery for all recipients that have none
    message without its mail data                     listed as damaged; can be retried if its file comes back
    finished message                                  kept as history
    mail data without its message                     saved as a file, with the recipients that are known
    spool file that no message names                  saved as a file

A held recipient may have the message already, so a person has to decide."""

import sqlite3
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple

from msgspec.structs import astuple

from smtp_edge.base.storage.spool import SPOOL
from smtp_edge.core.queue.entry import HistoryNote, QueuedDelivery, QueueEntry
from smtp_edge.core.queue.history_events import (
    HistoryEvent,
)
from smtp_edge.core.queue.sql.schema.note_rows import NOTE_COLUMNS, TEXT_COLUMNS
from smtp_edge.core.queue.sql.schema.rows import (
    CORRUPT,
    DELIVERY_DEFAULTS,
    DELIVERY_TYPES,
    FINAL_STATES,
    HELD,
    QUEUED,
    CorruptRow,
    DeliveryRow,
    decode_body,
    decode_entry,
    decode_recipients,
)
from smtp_edge.core.queue.sql.schema.wait_rows import decode_delivery
from smtp_edge.core.queue.sql.writing.insert import ENTRY_COLUMNS, add_note, build_delivery_row
from smtp_edge.core.queue.sqlite.damaged_read import find_gap, is_whole, read_deliveries, read_ends, read_rows
from smtp_edge.core.queue.sqlite.migrations import migrate
from smtp_edge.core.queue.wait import Hold, Holder, Wait
from smtp_edge.envelope import Recipient

LOST = "lost"
"""The name of the folder in which a repair saves mail data whose envelope could not be recovered."""
HELD_REASON = "its deliveries could not be read when the queue was repaired: some of these may have the message already"
NO_DATA = "its mail data could not be read when the queue was repaired"


@dataclass(slots=True)
class SalvageReport:
    """The result of repairing a queue: the problems found, and which messages were kept, held, damaged or lost."""

    folder: Path | None = None
    """The folder that has the old files, or None if nothing was changed."""
    problems: list[str] = field(default_factory=list)
    """Problems of the old database."""
    kept: int = 0
    """The number of complete messages that wait for delivery."""
    history: int = 0
    held: list[str] = field(default_factory=list)
    damaged: list[str] = field(default_factory=list)
    lost: list[str] = field(default_factory=list)
    """One line of text for each message that could not be recovered, with what is known about it."""
    files: int = 0
    """The number of spool files that were set aside because no recovered message refers to them."""
    holes: bool = False
    """True if some rows of messages could not be read, so that messages may be lost without a trace."""

    @property
    def clean(self) -> bool:
        """True if no mail is missing or in doubt."""
        return not any((self.held, self.damaged, self.lost, self.files, self.holes))

    def lines(self) -> Iterator[str]:
        """Yield the lines of the report for the operator."""
        yield from (f"problem: {problem}" for problem in self.problems)
        if self.folder is None:
            return
        yield f"{self.kept} messages wait as before, {self.history} finished ones are remembered"
        for label, lines in (("held", self.held), ("damaged", self.damaged), ("lost", self.lost)):
            for line in lines:
                yield f"{label}: {line}"
        if self.holes:
            yield "parts of the message table could not be read: other messages may be lost without a trace"
        if self.files:
            yield f"{self.files} spool files that no message names are in {self.folder / SPOOL}"
        yield f"the old database is in {self.folder}"


class _EntryRow(NamedTuple):
    """The values of `ENTRY_COLUMNS` in the damaged database. Damage can give a value any type."""

    queue_id: str
    origin: str
    accept_key: str | None
    stored_at: int
    received_at: int
    expires_at: int
    finished_at: int | None
    size_bytes: int
    spool: str | None
    document: str


class Salvage:
    """Copies everything readable from a damaged database into a new one, in one transaction.

    Errors in reading the old database are handled. Errors in writing the new one raise sqlite3.Error.
    """

    def __init__(
        self,
        old: sqlite3.Connection,
        new: sqlite3.Connection,
        spool: Path,
        folder: Path,
        report: SalvageReport,
        class_of: Callable[[Recipient], str],
        at: datetime,
    ) -> None:
        self._old = old
        self._new = new
        self._spool = spool
        self._folder = folder
        self._report = report
        self._class_of = class_of
        self._at = at
        self._delivery_columns = ", ".join(_select_column(old, name) for name in DELIVERY_TYPES)
        self._gap = find_gap(old)
        """The first and last queue id between which deliveries may be missing, or None."""

    def run(self) -> None:
        """Copy all tables."""
        migrate(self._new, "the new database")
        bodies = {queue_id: rowid for rowid, queue_id in read_rows(self._old, "body", "queue_id")}
        known = set()
        for _, *columns in read_rows(self._old, "entry", ENTRY_COLUMNS):
            row = _EntryRow(*columns)
            if row.queue_id not in known:
                known.add(row.queue_id)
                self._take(row, bodies.pop(row.queue_id, None))
        note_columns = f"{TEXT_COLUMNS}, {_select_facts(self._old)}"
        for rowid, queue_id, *columns in read_rows(self._old, "note", note_columns):
            if queue_id in known:
                self._insert(f"note (rowid, {NOTE_COLUMNS})", (rowid, queue_id, *columns))
        self._keep_strays(bodies, known)
        self._report.holes = not is_whole(self._old, "entry", "document")

    # -- messages ------------------------------------------------------------------------------------------------------

    def _take(self, row: _EntryRow, body_rowid: int | None) -> None:
        """Copy one message with its deliveries and mail data, or report it as lost if its entry is unusable."""
        queue_id = row.queue_id
        finished = row.finished_at is not None
        columns = (queue_id, row.origin, row.received_at, row.expires_at, row.size_bytes, row.spool, row.document)
        try:
            entry = decode_entry(columns, None, self._spool.joinpath)
        except CorruptRow as error:
            self._lose(str(queue_id), str(error), body_rowid, finished=finished)
            return
        if not self._insert("entry", row) and not self._insert("entry", row._replace(accept_key=None)):
            self._lose(_name(entry), "its row fits into no queue", body_rowid, finished=finished)
            return
        rows = read_deliveries(self._old, self._delivery_columns, queue_id)
        if finished:
            for delivery in rows:
                self._insert("delivery", delivery)
            self._report.history += 1
        else:
            self._take_deliveries(entry, rows, whole=self._take_body(queue_id, body_rowid, row))

    def _lose(self, name: str, reason: str, body_rowid: int | None, *, finished: bool) -> None:
        """Report a message whose entry cannot be copied, and save its mail data as a file unless it had finished."""
        if finished:  # only history is lost
            self._report.problems.append(f"{name}: {reason}")
            return
        self._report.lost.append(f"{name}: {reason}")
        self._save_body(name.partition(" ")[0], body_rowid)

    def _take_body(self, queue_id: str, rowid: int | None, row: _EntryRow) -> bool:
        """Copy the mail data; False if it cannot be read or is incomplete."""
        body = self._body(rowid)
        if body is None:
            return False
        self._insert("body", (queue_id, *body))
        try:
            decode_body(row.size_bytes, row.spool, body, self._spool.joinpath)
        except CorruptRow:
            return False
        return True

    def _take_deliveries(self, entry: QueueEntry, rows: Sequence[Sequence[Any]], *, whole: bool) -> None:
        """Copy the readable deliveries of a waiting message, and hold the recipients whose deliveries may be lost.

        `whole` says that the mail data is complete.
        """
        covered: set[str] = set()
        complete = True
        if self._gap is not None:
            first_id, last_id = self._gap
            complete = not first_id <= entry.queue_id <= last_id
        for row in rows:
            try:
                delivery = _decode(row)
                released = _release(DeliveryRow(*row), whole=whole)
            except CorruptRow, ValueError, TypeError:
                self._report.problems.append(f"a delivery of {entry.queue_id} cannot be read")
                complete = False
                continue
            covered |= {recipient.address for recipient in delivery.recipients}
            self._insert("delivery", released)
        missing = [who for who in entry.envelope.recipients if who.address not in covered]
        if missing and not complete:  # if complete, they were delivered and removed from their delivery
            self._hold(entry, rows, missing, whole=whole)
        elif whole:
            self._report.kept += 1
        if not whole:
            self._report.damaged.append(_name(entry))

    def _hold(
        self, entry: QueueEntry, rows: Sequence[Sequence[Any]], missing: Sequence[Recipient], *, whole: bool
    ) -> None:
        """Add held deliveries for the `missing` recipients, whose delivery rows were lost; one for each class.

        Unless the mail data is `whole`, they are marked as corrupt instead.
        """
        groups: dict[str, list[Recipient]] = {}
        for recipient in missing:
            groups.setdefault(self._class_of(recipient), []).append(recipient)
        copy = max((number for _, number, *_ in rows if isinstance(number, int)), default=-1)
        for class_id, members in groups.items():
            copy += 1
            wait = Wait(holds=(Hold(Holder.RESTORE, words=HELD_REASON),)) if whole else Wait(reply=NO_DATA)
            token = f"{entry.global_id}/salvaged{copy}"
            delivery = QueuedDelivery(entry.queue_id, copy, class_id, tuple(members), wait=wait, transfer_token=token)
            self._insert("delivery", build_delivery_row(entry, delivery, HELD if whole else CORRUPT, 1, ""))
        if whole:
            self._report.held.append(f"{_name(entry)} to {', '.join(recipient.address for recipient in missing)}")
            add_note(
                self._new, entry.queue_id, HistoryNote(self._at, HistoryEvent.HELD, detail=f"by repair: {HELD_REASON}")
            )

    # -- mail data -----------------------------------------------------------------------------------------------------

    def _body(self, rowid: int | None) -> tuple[int, bytes] | None:
        """Return the length of the header and the content of a row of mail data, or None if it cannot be read."""
        try:
            row = self._old.execute("SELECT header_bytes, content FROM body WHERE rowid = ?", (rowid,)).fetchone()
        except sqlite3.Error:
            return None
        return row if row is not None and isinstance(row[1], bytes) else None

    def _save_body(self, queue_id: str, rowid: int | None) -> bool:
        """Save mail data as a file."""
        body = self._body(rowid)
        if body is None:
            return False
        _, content = body
        (self._folder / LOST).mkdir(exist_ok=True)
        safe = "".join(letter if letter.isalnum() else "_" for letter in queue_id)
        (self._folder / LOST / f"{safe}.eml").write_bytes(content)
        return True

    def _keep_strays(self, bodies: dict[str, int], known: set[str]) -> None:
        """Report the messages whose entry is lost, with any recipients that are known, and save their mail data."""
        recipients: dict[str, set[str]] = {}
        for queue_id, state, packed in read_ends(self._old, "queue_id, state, recipients"):
            if queue_id not in known and state not in FINAL_STATES:
                recipients.setdefault(queue_id, set()).update(_read_addresses(packed))
        for queue_id in sorted({*bodies, *recipients}, key=str):
            saved = self._save_body(str(queue_id), bodies.get(queue_id))
            where = f"its mail data is in {LOST}" if saved else "its mail data is lost"
            for_whom = ", ".join(sorted(recipients.get(queue_id, ()))) or "unknown recipients"
            self._report.lost.append(f"{queue_id}: its envelope cannot be read; {where}; recipients: {for_whom}")

    def _insert(self, table: str, values: Sequence[Any]) -> bool:
        """Insert a row; False if it conflicts with one that is there."""
        try:
            self._new.execute(f"INSERT INTO {table} VALUES ({', '.join('?' * len(values))})", values)
        except sqlite3.IntegrityError:
            return False
        return True


def _select_facts(connection: sqlite3.Connection) -> str:
    """Return the SQL for the column `facts`, which the history of 0.14.0 lacks."""
    try:
        connection.execute("SELECT facts FROM note LIMIT 0")
    except sqlite3.Error:
        return "NULL"
    return "facts"


def _select_column(old: sqlite3.Connection, name: str) -> str:
    """Return SQL for a column of `delivery`, which is its default if the table is that of release 0.1.0."""
    try:
        old.execute(f"SELECT {name} FROM delivery LIMIT 0")
    except sqlite3.Error:
        return repr(DELIVERY_DEFAULTS[name]) if name in DELIVERY_DEFAULTS else name
    return name


def _decode(columns: Sequence[Any]) -> QueuedDelivery:
    """Decode a delivery, also one that is marked as corrupt. Raises CorruptRow."""
    row = DeliveryRow(*columns)
    if row.state == CORRUPT:
        row.state = QUEUED
    return decode_delivery(row)


def _read_addresses(packed: Any) -> set[str]:
    try:
        return {recipient.address for recipient in decode_recipients(packed)}
    except CorruptRow, TypeError:
        return set()


def _release(row: DeliveryRow, *, whole: bool) -> Sequence[Any]:
    """Return the row of a delivery without its claim, and marked as corrupt unless its mail data is `whole`."""
    row.token += 1
    row.claimed_by = ""
    if not whole and row.state not in FINAL_STATES:
        row.state = CORRUPT
        row.due_at = None
        row.last_reply = NO_DATA
    return astuple(row)


def _name(entry: QueueEntry) -> str:
    return f"{entry.queue_id} from <{entry.envelope.sender}>"
