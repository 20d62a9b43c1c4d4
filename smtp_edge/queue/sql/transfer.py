"""SQL that reads whole messages of a queue for a file, and adds them to another queue, whatever database each one has.

A message is a JSON object: the rows of its entry, its deliveries and its history by column, and its mail data in
base64. State, age, attempts and the tokens of transfers stay as they are.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, TypeAlias

from smtp_edge.envelope import MailData
from smtp_edge.queue.entry import DeliveryState, HistoryNote
from smtp_edge.queue.sql.changes import Change
from smtp_edge.queue.sql.connection import Connection
from smtp_edge.queue.sql.insert import (
    DELIVERY_COLUMNS,
    ENTRY_COLUMNS,
    NOTE_COLUMNS,
    accept_key,
    add_note,
    build_note_row,
    insert_all,
    insert_into,
)
from smtp_edge.queue.sql.rows import (
    CLAIMED,
    FINAL_STATES,
    QUEUED,
    CorruptRow,
    FindFile,
    Row,
    decode_recipients,
    encode_body,
    split_rows,
)
from smtp_edge.queue.sql.settle import finish_if_done
from smtp_edge.queue.sql.sql_prune import forget
from smtp_edge.queue.sql.totals import TotalsChanges

Message: TypeAlias = "dict[str, Any]"
EXPORTED, TAKEN_OVER = "exported to ", "taken over by "
"""How the last line of history begins of a message that is in a file now."""
_FINAL = ", ".join(f"'{state}'" for state in FINAL_STATES)


def read_messages(connection: Connection, after: str, limit: int, find_file: FindFile) -> list[Message]:
    """Undelivered messages after a queue id, in the order of their ids. OSError if mail data is missing."""
    rows = connection.execute(
        f"SELECT {_prefix('e', ENTRY_COLUMNS)}, b.header_bytes, b.content FROM body b JOIN entry e USING (queue_id)"
        " WHERE b.queue_id > ? ORDER BY b.queue_id LIMIT ?",
        (after, limit),
    ).fetchall()
    return [_read_message(connection, row, find_file) for row in rows]


def _read_message(connection: Connection, row: Sequence[Any], find_file: FindFile) -> Message:
    *columns, header_bytes, content = row
    entry = dict(zip(ENTRY_COLUMNS.split(", "), columns, strict=True))
    spool = entry.pop("spool")
    message: Message = {"entry": entry, "header_bytes": header_bytes}
    message["data"] = base64.b64encode(content if spool is None else find_file(spool).read_bytes()).decode()
    for name, columns_text, order in (("delivery", DELIVERY_COLUMNS, "copy"), ("note", NOTE_COLUMNS, "at, rowid")):
        rows = connection.execute(
            f"SELECT {columns_text} FROM {name} WHERE queue_id = ? ORDER BY {order}", (entry["queue_id"],)
        )
        message[name] = [dict(zip(columns_text.split(", "), item, strict=True)) for item in rows]
    return message


def _prefix(table: str, columns: str) -> str:
    return ", ".join(f"{table}.{column}" for column in columns.split(", "))


def decode_data(message: Mapping[str, Any]) -> MailData:
    """The mail data of a message."""
    content = base64.b64decode(message["data"], validate=True)
    return MailData(len(content), content, header=content[: message["header_bytes"]])


@dataclass(frozen=True, slots=True)
class AddMessages(Change[frozenset[str]]):
    """Add messages of another queue. The result is the ids of those that this one did not know."""

    messages: Sequence[tuple[Message, MailData]]
    """Each with its mail data as it is to be stored."""
    note: HistoryNote
    received: Mapping[str, str] = field(default_factory=dict)
    """Transfers by which other relays have received them (`list_transfers`), and how they call them."""
    adds_mail: ClassVar[bool] = True

    def apply(self, connection: Connection, totals: TotalsChanges) -> frozenset[str]:
        """A few statements for all: each one lets other threads run, and waits for its turn again."""
        ids = [message["entry"]["queue_id"] for message, _ in self.messages]
        known = set(_select(connection, "queue_id", ids))
        if back := [queue_id for queue_id in known if _has_left(connection, queue_id)]:
            forget(connection, totals, back)
        new = [item for item in self.messages if item[0]["entry"]["queue_id"] not in known.difference(back)]
        keys = set(
            _select(connection, "accept_key", [m["entry"]["accept_key"] for m, _ in new if m["entry"]["accept_key"]])
        )
        transfers = {key: count for message, _ in new for key, count in list_transfers(message).items()}
        elsewhere = {**find_received(connection, transfers), **self.received}
        entries, bodies, deliveries, notes = list[Row](), list[Row](), list[Row](), list[Row]()
        over = set[str]()
        for message, data in new:
            entry = dict(message["entry"])
            queue_id = entry["queue_id"]
            entry["accept_key"] = entry["accept_key"] if entry["accept_key"] not in keys else None
            entry["spool"] = data.path.name if data.path is not None else None
            entries.append([entry[name] for name in ENTRY_COLUMNS.split(", ")])
            bodies.append((queue_id, *encode_body(data)))
            totals.add_entry(data)
            notes += [[note[name] for name in NOTE_COLUMNS.split(", ")] for note in message["note"]]
            notes.append(build_note_row(queue_id, self.note))
            for item in message["delivery"]:
                delivery = _give_back(item)
                if elsewhere and delivery["state"] not in FINAL_STATES and (there := elsewhere.get(_find_key(item))):
                    delivery |= {"state": DeliveryState.RELAYED.value, "due_at": None, "in_doubt_hop": ""}
                    text = f"was received before as {there}"
                    notes.append(build_note_row(queue_id, HistoryNote(self.note.at, "relayed", detail=text)))
                    over.add(queue_id)
                deliveries.append([delivery[name] for name in DELIVERY_COLUMNS.split(", ")])
                totals.add(delivery["class_id"], delivery["received_at"], "", delivery["state"])
        insert_all(connection, insert_into("entry", ENTRY_COLUMNS), entries)
        insert_all(connection, "INSERT INTO body VALUES (?, ?, ?)", bodies)
        insert_all(connection, insert_into("delivery", DELIVERY_COLUMNS), deliveries)
        insert_all(connection, insert_into("note", NOTE_COLUMNS), notes)
        for queue_id in over:
            finish_if_done(connection, totals, queue_id, self.note.at)
        return frozenset(message["entry"]["queue_id"] for message, _ in new)


def _select(connection: Connection, column: str, values: Sequence[str]) -> Iterator[str]:
    """Those of these values that the column has."""
    for part in split_rows(values):
        marks = ", ".join("?" * len(part))
        rows = connection.execute(f"SELECT {column} FROM entry WHERE {column} IN ({marks})", part)
        yield from (row[0] for row in rows)


def _give_back(delivery: Mapping[str, Any]) -> dict[str, Any]:
    """The row without its claim, which ended with the other queue."""
    state = QUEUED if delivery["state"] == CLAIMED else delivery["state"]
    notified = bool(delivery["delay_notified"])
    return {**delivery, "state": state, "claimed_by": "", "delay_notified": notified}


def _has_left(connection: Connection, queue_id: str) -> bool:
    """True if the message left this queue for a file, or for that of another relay."""
    last = connection.execute(
        "SELECT detail FROM note WHERE queue_id = ? ORDER BY at DESC, rowid DESC LIMIT 1", (queue_id,)
    ).fetchone()
    return last is not None and str(last[0]).startswith((EXPORTED, TAKEN_OVER))


def list_transfers(message: Mapping[str, Any]) -> dict[str, int]:
    """The keys under which another relay would have the open deliveries of a message -> how many relays it has visited.

    A message keeps its token from relay to relay. Only one with a longer trace has come from there.
    """
    relays, found = count_relays(message["entry"]["document"]), dict[str, int]()
    for delivery in message["delivery"]:
        if delivery["transfer_token"] and delivery["state"] not in FINAL_STATES and (key := _find_key(delivery)):
            found[key] = relays
    return found


def _find_key(delivery: Mapping[str, Any]) -> str:
    try:
        return accept_key(delivery["transfer_token"], decode_recipients(delivery["recipients"]))
    except CorruptRow:  # counted and logged when it is claimed
        return ""


def find_received(connection: Connection, transfers: Mapping[str, int]) -> dict[str, str]:
    """Which transfers this relay has received, and under which queue ids. `transfers`: see `list_transfers`."""
    found = dict[str, str]()
    for keys in split_rows(list(transfers)):
        marks = ", ".join("?" * len(keys))
        for queue_id, key, document in connection.execute(
            f"SELECT queue_id, accept_key, document FROM entry WHERE accept_key IN ({marks})", keys
        ):
            if count_relays(document) > transfers[key]:
                found[key] = queue_id
    return found


def count_relays(document: str) -> int:
    """How many relays an entry has visited; 0 if it cannot be read."""
    try:
        return len(json.loads(document)["trace"])
    except (ValueError, KeyError, TypeError):
        return 0


@dataclass(frozen=True, slots=True)
class GiveUp(Change[None]):
    """End those of these messages that wait: they are elsewhere now. Their history stays."""

    queue_ids: Sequence[str]
    note: HistoryNote

    def apply(self, connection: Connection, totals: TotalsChanges) -> None:
        for queue_id in self.queue_ids:
            if connection.execute("SELECT 1 FROM body WHERE queue_id = ?", (queue_id,)).fetchone() is None:
                continue
            condition = f"queue_id = ? AND state NOT IN ({_FINAL})"
            for class_id, received_us, state in connection.execute(
                f"SELECT class_id, received_at, state FROM delivery WHERE {condition}", (queue_id,)
            ).fetchall():
                totals.add(class_id, received_us, state, DeliveryState.FAILED.value)
            connection.execute(
                f"UPDATE delivery SET state = '{DeliveryState.FAILED}', token = token + 1, claimed_by = '',"
                f" due_at = NULL, last_reply = ? WHERE {condition}",
                (self.note.detail, queue_id),
            )
            add_note(connection, queue_id, self.note)
            finish_if_done(connection, totals, queue_id, self.note.at)
