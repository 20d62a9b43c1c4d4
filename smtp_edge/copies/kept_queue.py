"""The copies of another relay's waiting mail: a database file of their own, apart from the queue of this relay.

    state       whose queue it is, the session of its latest whole copy, and whether this relay has taken over
    message     the entry; after a takeover its columns are empty, and its id remains for the owner that returns
    piece       its mail data, in pieces
    delivery    its deliveries
    history     its history
    ended       messages that have ended since the session began, until the copy is whole: an older one may have them

Each group of changes is one transaction, and on disk when `add` returns its number. Methods block: call them on one
thread at a time.
"""

from __future__ import annotations

import json
import sqlite3
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from gossip.linkstate import NodeId
from smtp_edge.queue.sql.insert import insert_all
from smtp_edge.queue.sql.rows import Row, split_rows
from smtp_edge.queue.sql.transfer import Message
from smtpmesh.copies.v1 import copies_pb2 as pb

SCHEMA = """
CREATE TABLE IF NOT EXISTS state (owner TEXT NOT NULL, name TEXT NOT NULL, session INTEGER NOT NULL,
    taken TEXT NOT NULL);
CREATE TABLE IF NOT EXISTS message (queue_id TEXT PRIMARY KEY, session INTEGER NOT NULL, header_bytes INTEGER NOT NULL,
    columns TEXT NOT NULL) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS piece (queue_id TEXT NOT NULL, number INTEGER NOT NULL, content BLOB NOT NULL,
    PRIMARY KEY (queue_id, number));
CREATE TABLE IF NOT EXISTS delivery (queue_id TEXT NOT NULL, copy INTEGER NOT NULL, columns TEXT NOT NULL,
    PRIMARY KEY (queue_id, copy)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS history (queue_id TEXT PRIMARY KEY, notes TEXT NOT NULL) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS ended (queue_id TEXT PRIMARY KEY, session INTEGER NOT NULL) WITHOUT ROWID
"""
SUFFIX = ".copies"
NO, BEGUN, DONE = "", "begun", "done"
"""Of a takeover."""
NO_SESSION = -1
STEP_COUNT, STEP_BYTES = 250, 8 * 1024 * 1024
"""Messages that are taken over together, and when there are no more of them."""


@dataclass(frozen=True, slots=True)
class KeptState:
    """Whose queue it is, and what has become of it."""

    owner: NodeId
    owner_name: str
    session: int = 0
    """Of the latest whole copy."""
    taken: str = NO


@dataclass(frozen=True, slots=True)
class KeptMessage:
    """A message as `DatabaseStore.adopt` takes it."""

    message: Message
    header_bytes: int
    content: bytes
    session: int = 0
    """In which this copy was made."""

    @property
    def queue_id(self) -> str:
        """Its id at the owner, which it keeps."""
        return str(self.message["entry"]["queue_id"])


class SessionOverError(Exception):
    """Another session of the owner, or a takeover, has ended this one."""


class KeptQueue:
    """The file in `folder` for one queue. It is created when an owner opens it."""

    def __init__(self, folder: Path, queue: str) -> None:
        self.queue, self._path = queue, folder / f"{queue}{SUFFIX}"
        folder.mkdir(mode=0o700, exist_ok=True)
        self._connection = sqlite3.connect(self._path, isolation_level=None, check_same_thread=False)
        self._connection.execute("PRAGMA journal_mode = WAL")
        self._connection.execute("PRAGMA synchronous = FULL")
        for statement in SCHEMA.split(";"):
            self._connection.execute(statement)
        self._session = NO_SESSION
        row = self._connection.execute("SELECT * FROM state").fetchone()
        self.state = KeptState(*row) if row is not None else KeptState(NodeId(""), "")
        (latest,) = self._connection.execute("SELECT max(session) FROM message").fetchone()
        self.latest = max(latest or 0, self.state.session)
        """Session of the newest copy, whether that is whole or not."""

    def _save(self, state: KeptState) -> None:
        self._connection.execute("DELETE FROM state")
        self._connection.execute(
            "INSERT INTO state VALUES (?, ?, ?, ?)", (state.owner, state.owner_name, state.session, state.taken)
        )
        self.state = state

    # -- copies --------------------------------------------------------------------------------------------------------

    def open(self, owner: NodeId, name: str, session: int) -> list[str]:
        """The owner begins a session. Returns the messages that this relay has taken over meanwhile."""
        self.undo()
        self._session = session
        self._save(replace(self.state, owner=owner, owner_name=name))
        return self.taken_ids() if self.state.taken else []

    def add(self, session: int, part: pb.Part) -> int:
        """Make the changes of a part; the number of the group if it has ended. SessionOverError."""
        if session != self._session:
            raise SessionOverError("another session, or a takeover, has ended this one")
        connection = self._connection
        if not connection.in_transaction:
            connection.execute("BEGIN IMMEDIATE")
        if part.taken_noted:
            connection.execute("DELETE FROM message WHERE columns = ''")
            self._save(replace(self.state, taken=NO))
        self._replace("piece", [(piece.queue_id, piece.number, piece.content) for piece in part.pieces])
        self._replace(
            "message", [(item.queue_id, self._session, item.header_bytes, item.columns) for item in part.messages]
        )
        self._replace("delivery", [(item.queue_id, item.copy, item.columns) for item in part.deliveries])
        self._replace("history", [(item.queue_id, item.notes) for item in part.histories])
        self._delete(part.ended)
        if part.messages:
            self.latest = self._session
        if part.whole:
            old = connection.execute("SELECT queue_id FROM message WHERE session < ?", (self._session,)).fetchall()
            self._delete([row[0] for row in old])
            connection.execute("DELETE FROM ended")
            self._save(replace(self.state, session=self._session))
            self.latest = self._session
        elif self.state.session < self._session:
            self._replace("ended", [(queue_id, self._session) for queue_id in part.ended])
        if part.number or part.taken_noted:
            connection.execute("COMMIT")
        return part.number

    def _replace(self, table: str, rows: Sequence[Row]) -> None:
        """Insert rows. With few statements: see `insert_all`."""
        if rows:
            marks = ", ".join("?" * len(rows[0]))
            insert_all(self._connection, f"INSERT OR REPLACE INTO {table} VALUES ({marks})", rows)

    def _delete(self, queue_ids: Sequence[str]) -> None:
        for some in split_rows(queue_ids):
            marks = ", ".join("?" * len(some))
            for table in ("message", "piece", "delivery", "history"):
                self._connection.execute(f"DELETE FROM {table} WHERE queue_id IN ({marks})", some)

    def undo(self) -> None:
        """Forget a group that has not ended."""
        if self._connection.in_transaction:
            self._connection.execute("ROLLBACK")

    # -- taking over ---------------------------------------------------------------------------------------------------

    def count(self) -> int:
        """Messages that wait here, or that this relay has taken over."""
        return int(self._connection.execute("SELECT count(*) FROM message").fetchone()[0])

    def begin_takeover(self) -> None:
        """From now on the mail is this relay's, and no session can change it."""
        self.undo()
        self._session = NO_SESSION
        self._save(replace(self.state, taken=BEGUN))

    def read(self, after: str = "") -> list[KeptMessage]:
        """Some messages after a queue id, in the order of their ids.

        What is text comes as one row for all of them: each row lets other threads run, and waits for its turn again.
        """
        rows = self._ask(
            "SELECT json_group_array(json_array(queue_id, header_bytes, json(columns), session)) FROM (SELECT * FROM"
            " message WHERE columns != '' AND queue_id > ? ORDER BY queue_id LIMIT ?)",
            (after, STEP_COUNT),
        )
        if not rows:
            return []
        ends = rows[0][0], rows[-1][0]
        within = "WHERE queue_id BETWEEN ? AND ? ORDER BY queue_id"
        deliveries = defaultdict[str, list[Any]](list)
        for queue_id, columns in self._ask(
            "SELECT json_group_array(json_array(queue_id, json(columns)))"
            f" FROM (SELECT * FROM delivery {within}, copy)",
            ends,
        ):
            deliveries[queue_id].append(columns)
        notes = dict(
            self._ask(
                f"SELECT json_group_array(json_array(queue_id, json(notes))) FROM (SELECT * FROM history {within})",
                ends,
            )
        )
        contents, size_bytes = dict[str, list[bytes]](), 0
        for queue_id, content in self._connection.execute(
            f"SELECT queue_id, content FROM piece {within}, number", ends
        ):
            if size_bytes > STEP_BYTES and queue_id not in contents:
                rows = [row for row in rows if row[0] < queue_id]
                break
            contents.setdefault(queue_id, []).append(content)
            size_bytes += len(content)
        return [
            KeptMessage(
                {"entry": columns, "delivery": deliveries[queue_id], "note": notes.get(queue_id, [])},
                header_bytes,
                b"".join(contents.get(queue_id, ())),
                session,
            )
            for queue_id, header_bytes, columns, session in rows
        ]

    def _ask(self, query: str, values: Sequence[Any]) -> list[Any]:
        """What a query returns as one JSON list."""
        found: list[Any] = json.loads(self._connection.execute(query, values).fetchone()[0])
        return found

    def find_newer(self, sessions: Mapping[str, int]) -> list[str]:
        """Of which messages more is known here than by a relay that got its copies in these sessions."""
        known = dict[str, int]()
        for table in ("message", "ended"):
            for marks in split_rows(list(sessions)):
                query = f"SELECT queue_id, session FROM {table} WHERE queue_id IN ({', '.join('?' * len(marks))})"
                known.update(self._connection.execute(query, marks))
        whole = self.state.session
        return [queue_id for queue_id, session in sessions.items() if max(whole, known.get(queue_id, 0)) > session]

    def leave(self, queue_ids: Sequence[str]) -> None:
        """Forget messages of which another relay knows more."""
        self._connection.execute("BEGIN IMMEDIATE")
        self._delete(queue_ids)
        self._connection.execute("COMMIT")

    def end_takeover(self) -> None:
        """All messages are in the queue of this relay."""
        self._connection.execute("BEGIN IMMEDIATE")
        self._connection.execute("UPDATE message SET columns = ''")
        self._connection.execute("DELETE FROM piece")
        self._connection.execute("DELETE FROM delivery")
        self._connection.execute("DELETE FROM history")
        self._save(replace(self.state, taken=DONE))
        self._connection.execute("COMMIT")

    def taken_ids(self) -> list[str]:
        """The messages that are in the queue of this relay."""
        return [row[0] for row in self._connection.execute("SELECT queue_id FROM message WHERE columns = ''")]

    # -- the file ------------------------------------------------------------------------------------------------------

    def close(self) -> None:
        """Close the file."""
        self.undo()
        self._connection.close()

    def remove(self) -> None:
        """The copies are not needed any more."""
        self.close()
        for suffix in ("", "-wal", "-shm"):
            self._path.with_name(self._path.name + suffix).unlink(missing_ok=True)


def find_kept(folder: Path) -> list[str]:
    """The queues of which there are copies."""
    return sorted(path.name.removesuffix(SUFFIX) for path in folder.glob(f"*{SUFFIX}"))
