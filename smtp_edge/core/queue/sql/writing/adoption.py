"""SQL that moves whole messages from one queue to another, for takeovers from second copies and for export files.

A message is a JSON object with the rows of its entry, its deliveries and its history, each by column. In an export file
it also has its mail data in base64. It keeps its queue id, state, age, attempts and transfer tokens. `custody` has the
rule that decides which of two queues may give a message up.
"""

import base64
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar

from router.priority import WEIGHTS
from router.waiting import WaitReason
from smtp_edge.core.queue.entry import DeliveryState, EndKind, HistoryNote, to_us
from smtp_edge.core.queue.history_events import (
    HistoryEvent,
)
from smtp_edge.core.queue.sql.schema.connection import Connection
from smtp_edge.core.queue.sql.schema.note_rows import NOTE_COLUMNS, TEXT_COLUMNS, build_note_row
from smtp_edge.core.queue.sql.schema.rows import (
    CLAIMED,
    DELIVERY_DEFAULTS,
    DELIVERY_NAMES,
    FINAL_STATES,
    IS_OPEN,
    QUEUED,
    CorruptRow,
    FindFile,
    Row,
    decode_recipients,
    encode_body,
    select_among,
    split_rows,
)
from smtp_edge.core.queue.sql.schema.totals import TotalsChanges
from smtp_edge.core.queue.sql.schema.wait_rows import SET_WAIT, encode_ending, upgrade_messages, write_ending
from smtp_edge.core.queue.sql.writing.changes import Change
from smtp_edge.core.queue.sql.writing.custody import read_custody, set_adoptions
from smtp_edge.core.queue.sql.writing.insert import (
    ENTRY_COLUMNS,
    INSERT_NOTE,
    NewRows,
    accept_key,
    add_note,
    find_transfers,
    insert_all,
    release_older_keys,
)
from smtp_edge.core.queue.sql.writing.maintain import forget
from smtp_edge.core.queue.sql.writing.moved import HAS_MOVED, count_moved
from smtp_edge.core.queue.sql.writing.settle import finish_if_done
from smtp_edge.envelope import MailData

type Message = dict[str, Any]
_DOCUMENTS = "SELECT queue_id, document FROM entry WHERE queue_id"
PAGE_BYTES = 8 * 1024 * 1024
"""A page of an export or import ends after this much mail data, because a page is held in memory."""


def read_messages(connection: Connection, after: str, limit: int, find_file: FindFile) -> list[Message]:
    """Read undelivered messages after a queue id, in the order of their ids. Raises OSError if mail data is missing.

    The page ends after `limit` messages, or with the one that brings it to `PAGE_BYTES`.
    """
    rows = connection.execute(
        f"SELECT {_prefix('e', ENTRY_COLUMNS)}, b.header_bytes, b.content FROM body b JOIN entry e USING (queue_id)"
        " WHERE b.queue_id > ? ORDER BY b.queue_id LIMIT ?",
        (after, limit),
    ).fetchall()
    return next(split_pages((_read_message(connection, row, find_file) for row in rows), limit), [])


def split_pages(messages: Iterable[Message], count_max: int) -> Iterator[list[Message]]:
    """Yield the messages in lists, each of which ends at `count_max` messages or `PAGE_BYTES` of mail data."""
    page = []
    size_bytes = 0
    for message in messages:
        page.append(message)
        size_bytes += message["entry"]["size_bytes"]
        if len(page) >= count_max or size_bytes >= PAGE_BYTES:
            yield page
            page = []
            size_bytes = 0
    if page:
        yield page


def _read_message(connection: Connection, row: Sequence[Any], find_file: FindFile) -> Message:
    """Build a whole message from its entry's row, by adding its mail data, its deliveries and its history."""
    *columns, header_bytes, content = row
    entry = dict(zip(ENTRY_COLUMNS.split(", "), columns, strict=True))
    spool = entry.pop("spool")
    message: Message = {"entry": entry, "header_bytes": header_bytes}
    message["data"] = base64.b64encode(content if spool is None else find_file(spool).read_bytes()).decode()
    for name, columns_text, order in (("delivery", DELIVERY_NAMES, "copy"), ("note", NOTE_COLUMNS, "at, rowid")):
        rows = connection.execute(
            f"SELECT {columns_text} FROM {name} WHERE queue_id = ? ORDER BY {order}", (entry["queue_id"],)
        )
        message[name] = [dict(zip(columns_text.split(", "), item, strict=True)) for item in rows]
    return message


def _prefix(table: str, columns: str) -> str:
    return ", ".join(f"{table}.{column}" for column in columns.split(", "))


def decode_data(message: Mapping[str, Any]) -> MailData:
    """Decode the mail data of a message in an export file."""
    content = base64.b64decode(message["data"], validate=True)
    return MailData(len(content), content, header=content[: message["header_bytes"]])


def count_adoptions(message: Mapping[str, Any]) -> int:
    """Return how often a message was taken over or imported since it was last sent between nodes."""
    return read_custody(message["entry"]["document"]).adoptions


@dataclass(frozen=True, slots=True)
class AddMessages(Change[frozenset[str]]):
    """Add messages that are taken over or imported from another queue. The result is the ids of those stored.

        this queue has                                          what happens
        no entry with the id                                    the message is stored
        an entry that waits                                     the entry gets the new number, if that is higher
        a finished entry that was given up, or a lower number   the message is stored in its place
        another finished entry                                  nothing: this takeover or import is a repeat

    In every case the other queue may give the message up afterwards.
    """

    messages: Sequence[tuple[Message, MailData]]
    """Each message with its mail data as it is to be stored."""
    note: HistoryNote
    received: Mapping[str, str] = field(default_factory=dict)
    """The deliveries that other nodes have already received, and that must not be sent again.

    It maps their transfer keys (see `list_transfers`) to their queue ids at those nodes.
    """
    adds_mail: ClassVar[bool] = True

    def apply(self, connection: Connection, totals: TotalsChanges) -> frozenset[str]:
        """Store the messages with few statements, because each statement has to wait for the GIL again."""
        new = self._resolve_existing(connection, totals)
        documents = {key: message["entry"]["document"] for message, _ in new if (key := message["entry"]["accept_key"])}
        release_older_keys(connection, documents)
        in_use = set(find_transfers(connection, list(documents)))
        transfers = {key: count for message, _ in new for key, count in list_transfers(message).items()}
        elsewhere = {**find_received(connection, transfers), **self.received}
        rows = NewRows()
        notes: list[Row] = []
        may_be_finished: list[str] = []
        for message, data in new:
            queue_id = message["entry"]["queue_id"]
            rows.entries.append(_build_adopted_row(message, data, in_use))
            in_use.add(message["entry"]["accept_key"])
            rows.bodies.append((queue_id, *encode_body(data)))
            totals.add_entry(data)
            notes += map(_build_adopted_note, message["note"])
            notes.append(build_note_row(queue_id, self.note))
            for item in message["delivery"]:
                delivery = _give_back(item)
                if received_as := _find_received_as(item, elsewhere):
                    delivery |= {"state": DeliveryState.RELAYED.value, "due_at": None, "in_doubt_hop": ""}
                    delivery["ending"] = write_ending(EndKind.PASSED, to_us(self.note.at))
                    passed = HistoryNote(
                        self.note.at, HistoryEvent.RELAYED, detail=f"was received before as {received_as}"
                    )
                    notes.append(build_note_row(queue_id, passed, delivery["copy"]))
                    may_be_finished.append(queue_id)
                rows.deliveries.append([delivery[name] for name in DELIVERY_NAMES.split(", ")])
                totals.add(delivery["class_id"], delivery["received_at"], "", delivery["state"])
        rows.insert(connection)
        insert_all(connection, INSERT_NOTE, notes)
        stored = [message["entry"]["queue_id"] for message, _ in new]
        upgrade_messages(connection, stored)
        for queue_id in may_be_finished:
            finish_if_done(connection, totals, queue_id, self.note.at)
        return frozenset(stored)

    def _resolve_existing(self, connection: Connection, totals: TotalsChanges) -> list[tuple[Message, MailData]]:
        """Return the messages that have to be stored, after dealing with existing entries that have the same ids.

        A waiting entry is kept and updated. A finished entry is deleted if the new message supersedes it.
        """
        ids = [message["entry"]["queue_id"] for message, _ in self.messages]
        documents = dict(select_among(connection, _DOCUMENTS, ids))
        waiting = find_waiting(connection, ids)
        new = []
        for queue_id, (message, data) in zip(ids, self.messages, strict=True):
            document = documents.get(queue_id)
            adoptions = count_adoptions(message) + 1
            is_older = document is not None and read_custody(document).adoptions < adoptions
            if queue_id in waiting:
                if is_older:
                    raised = set_adoptions(documents[queue_id], adoptions)
                    connection.execute("UPDATE entry SET document = ? WHERE queue_id = ?", (raised, queue_id))
            elif document is None:
                new.append((message, data))
            elif is_older or _was_given_up(connection, queue_id):
                forget(connection, totals, [queue_id])
                new.append((message, data))
        return new


def find_waiting(connection: Connection, queue_ids: Sequence[str]) -> set[str]:
    """Return those of the given messages that have not ended. In PostgreSQL they may wait at any node."""
    return {row[0] for row in select_among(connection, "SELECT queue_id FROM body WHERE queue_id", queue_ids)}


def _build_adopted_row(message: Message, data: MailData, keys_in_use: Container[str]) -> Row:
    """Return the row of an entry from another queue, which counts one more takeover here.

    The entry loses its transfer key if another entry of this queue has that key.
    """
    entry = dict(message["entry"])
    if entry["accept_key"] in keys_in_use:
        entry["accept_key"] = None
    entry["spool"] = data.path.name if data.path is not None else None
    entry["document"] = set_adoptions(entry["document"], count_adoptions(message) + 1)
    return [entry[name] for name in ENTRY_COLUMNS.split(", ")]


def _build_adopted_note(note: Mapping[str, Any]) -> Row:
    """Return a row of history from another queue, whose release may lack the column `facts`."""
    return [*(note[name] for name in TEXT_COLUMNS.split(", ")), note.get("facts")]


def _find_received_as(delivery: Mapping[str, Any], received: Mapping[str, str]) -> str | None:
    """Return the queue id under which a node has already received a delivery that has not ended, or None."""
    if not received or delivery["state"] in FINAL_STATES:
        return None
    return received.get(_compute_key(delivery))


def _give_back(delivery: Mapping[str, Any]) -> dict[str, Any]:
    """Return the row of a delivery from another queue, with any claim released and all columns present."""
    state = QUEUED if delivery["state"] == CLAIMED else delivery["state"]
    notified = bool(delivery["delay_notified"])
    priority = delivery.get("priority")
    turns = {"priority": priority if priority in WEIGHTS else 0, "lane": max(0, delivery.get("lane", 0))}
    return {**DELIVERY_DEFAULTS, **delivery, **turns, "state": state, "claimed_by": "", "delay_notified": notified}


def _was_given_up(connection: Connection, queue_id: str) -> bool:
    query = f"SELECT 1 FROM delivery WHERE queue_id = ? AND {HAS_MOVED}"
    return connection.execute(query, (queue_id,)).fetchone() is not None


def list_transfers(message: Mapping[str, Any]) -> dict[str, int]:
    """Return the keys under which a peer would have stored the open deliveries of a message, had it received them.

    Each key maps to the number of nodes that the message had passed before its current one.
    """
    relays = read_custody(message["entry"]["document"]).relays
    transfers: dict[str, int] = {}
    for delivery in message["delivery"]:
        if delivery["transfer_token"] and delivery["state"] not in FINAL_STATES and (key := _compute_key(delivery)):
            transfers[key] = relays
    return transfers


def _compute_key(delivery: Mapping[str, Any]) -> str:
    """Return the key under which a peer would store a transfer of this delivery; empty if its row is corrupt."""
    try:
        return accept_key(delivery["transfer_token"], decode_recipients(delivery["recipients"]))
    except CorruptRow:  # counted and logged when it is claimed
        return ""


def find_received(connection: Connection, transfers: Mapping[str, int]) -> dict[str, str]:
    """Return the queue ids under which this node has received any of `transfers` (see `list_transfers`).

    An entry counts only if it has passed more nodes than `transfers` says, so that it lies further along the path.
    """
    known = find_transfers(connection, list(transfers))
    return {key: item.queue_id for key, item in known.items() if item.relays > transfers[key]}


def find_adopted(connection: Connection, adoptions: Mapping[str, int]) -> dict[str, int]:
    """Return those of the given messages that this queue has already taken over, even if they have ended since.

    `adoptions` maps queue ids to a number of takeovers. A message counts only if it had at least that many.
    """
    rows = select_among(connection, _DOCUMENTS, list(adoptions))
    return {key: adoptions[key] for key, document in rows if read_custody(document).adoptions >= adoptions[key]}


@dataclass(frozen=True, slots=True)
class GiveUp(Change[frozenset[str]]):
    """End the waiting messages that another queue has taken over or imported. The result is their ids.

    A message stays unless its count of takeovers is higher there than here. Otherwise the other side may be about to
    drop it in favour of this node.
    """

    adoptions: Mapping[str, int]
    """For each queue id, the count of takeovers and imports that the message has in the other queue."""
    note: HistoryNote
    reason: WaitReason = WaitReason.TAKEN_OVER

    def apply(self, connection: Connection, totals: TotalsChanges) -> frozenset[str]:
        query = "SELECT queue_id, document, finished_at FROM entry WHERE queue_id"
        outranked = [
            queue_id
            for queue_id, document, finished_us in select_among(connection, query, list(self.adoptions))
            if finished_us is None and read_custody(document).adoptions < self.adoptions[queue_id]
        ]
        ending = write_ending(EndKind.PASSED, to_us(self.note.at))
        for queue_id in outranked:
            condition = f"queue_id = ? AND {IS_OPEN}"
            for class_id, received_us, state in connection.execute(
                f"SELECT class_id, received_at, state FROM delivery WHERE {condition}", (queue_id,)
            ).fetchall():
                totals.add(class_id, received_us, state, DeliveryState.FAILED.value)
            connection.execute(
                f"UPDATE delivery SET state = '{DeliveryState.FAILED}', token = token + 1, claimed_by = '',"
                f" due_at = NULL, ending = ?, {SET_WAIT} WHERE {condition}",
                (ending, *encode_ending(self.reason, self.note.detail), queue_id),
            )
            add_note(connection, queue_id, self.note)
            finish_if_done(connection, totals, queue_id, self.note.at)
        for some in split_rows(outranked):
            count_moved(connection, totals, some)
        return frozenset(outranked)
