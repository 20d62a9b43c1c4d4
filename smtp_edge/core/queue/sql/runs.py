"""SQL that records each start of a node in its queue, so that the node can detect a restore from a backup.

It also reads the summaries of waiting mail (memos) that neighbours keep for that purpose; see queue_memo.py.

The table `run` has one row for each start. Its column `memos` is incremented before a memo is read from the queue, so a
backup of the database shows which memos are newer than the backup. The columns `ended`, `waiting` and `held` say what
the start did with restored mail. Releases that do not know the table leave it alone.
"""

import heapq
from collections.abc import Awaitable, Callable, Iterator
from operator import itemgetter
from typing import Any, Protocol

from smtp_edge.core.queue.entry import RestoredMail
from smtp_edge.core.queue.sql.queue_memo import (
    MESSAGE_BYTES,
    MESSAGES_BYTES_MAX,
    RECIPIENTS_MAX,
    RUNS_MAX,
    QueueMemo,
    Run,
    WaitingList,
    list_waiting,
)
from smtp_edge.core.queue.sql.schema.connection import Connection
from smtp_edge.core.queue.sql.schema.rows import IS_OPEN, decode_recipients
from smtp_edge.core.queue.sql.schema.totals import TotalsChanges
from smtp_edge.core.queue.sql.schema.wait_rows import UNREADABLE, decode_holds
from smtp_edge.core.queue.sql.writing.changes import Call, Change
from smtp_edge.core.queue.wait import Holder
from smtp_edge.envelope import Recipient

TABLE = """CREATE TABLE IF NOT EXISTS run (
    position INTEGER PRIMARY KEY, number INTEGER NOT NULL, memos INTEGER NOT NULL,
    ended INTEGER NOT NULL, waiting INTEGER NOT NULL, held INTEGER NOT NULL
)"""
_ORDERED = (Holder.OPERATOR, Holder.RESTORE)
"""The holds that a memo lists. The others are in a backup from the start, or are placed again by their cause."""


class Asking(Protocol):
    """A function that runs a read-only query on the queue's database and returns its result, or raises StoreError."""

    async def __call__[T](self, query: Callable[[Connection], T], /) -> T: ...


class Committing(Protocol):
    """A function that commits a change to the queue's database and returns its result, or raises StoreError."""

    def __call__[T](self, change: Change[T], /) -> Awaitable[T]: ...


class QueueRuns:
    """Records each start (run) of the node in its queue's database, so that a restored backup can be recognised.

    All methods raise StoreError.
    """

    def __init__(self, ask: Asking, commit: Committing) -> None:
        self._ask = ask
        self._commit = commit

    async def has_mail(self) -> bool:
        """Return True if any message waits."""
        return await self._ask(_has_mail)

    async def read(self) -> tuple[Run, ...]:
        """Return the latest recorded starts of the node, oldest first. Early 0.1.0 builds recorded none."""
        return await self._ask(_read_runs)

    async def begin(self, number: int, restored: RestoredMail | None = None) -> None:
        """Record a start of the node under a random `number`, and what it did with mail restored from a backup."""
        await self._commit(Call(_begin_run, number, restored or RestoredMail()))

    async def note_restored(self, restored: RestoredMail) -> None:
        """Record what the present run has done with restored mail, if it has learned of the restore after its start."""
        await self._commit(Call(_note_restored, restored))

    async def find_restored(self) -> RestoredMail | None:
        """Return what was done with the mail after the last restore, or None if there was no restore."""
        return await self._ask(_find_restored)

    async def write_memo(self) -> QueueMemo:
        """Build a summary (memo) of the waiting mail, for the neighbours to keep.

        The count of memos in the database is incremented first, so that every earlier backup has a lower count.
        """
        await self._commit(Call(_count_memo))
        return QueueMemo(await self.read(), await self._ask(_read_waiting))


def _begin_run(connection: Connection, _totals: TotalsChanges, number: int, restored: RestoredMail) -> None:
    connection.execute(TABLE)
    connection.execute(
        "INSERT INTO run (number, memos, ended, waiting, held) VALUES (?, 0, ?, ?, ?)",
        (number, restored.ended, restored.waiting, restored.held),
    )


def _note_restored(connection: Connection, _totals: TotalsChanges, restored: RestoredMail) -> None:
    connection.execute(
        "UPDATE run SET ended = ended + ?, waiting = ?, held = ? WHERE position = (SELECT max(position) FROM run)",
        (restored.ended, restored.waiting, restored.held),
    )


def _count_memo(connection: Connection, _totals: TotalsChanges) -> None:
    connection.execute("UPDATE run SET memos = memos + 1 WHERE position = (SELECT max(position) FROM run)")


def _has_mail(connection: Connection) -> bool:
    return connection.execute("SELECT 1 FROM body LIMIT 1").fetchone() is not None


def _has_table(connection: Connection) -> bool:
    return connection.execute("SELECT 1 FROM sqlite_master WHERE name = 'run'").fetchone() is not None


def _read_runs(connection: Connection) -> tuple[Run, ...]:
    if not _has_table(connection):
        return ()
    rows = connection.execute("SELECT number, memos FROM run ORDER BY position DESC LIMIT ?", (RUNS_MAX,)).fetchall()
    return tuple(Run(number, memos) for number, memos in reversed(rows))


def _find_restored(connection: Connection) -> RestoredMail | None:
    if not _has_table(connection):
        return None
    row: Any = connection.execute(
        "SELECT ended, waiting, held, position = (SELECT max(position) FROM run) FROM run"
        " WHERE ended + waiting + held > 0 ORDER BY position DESC LIMIT 1"
    ).fetchone()
    if row is None:
        return None
    ended, waiting, held, is_latest_run = row
    return RestoredMail(ended, waiting, held, just_now=bool(is_latest_run))


def _read_waiting(connection: Connection) -> WaitingList:
    """Read the waiting mail for a memo. Of a message with too many recipients to list, only the holds are read."""
    found = connection.execute(  # `body` has a row for each message that is not finished, and nothing else
        "SELECT queue_id FROM (SELECT queue_id FROM body ORDER BY queue_id LIMIT ?) b"
        f" WHERE (SELECT 1 FROM delivery WHERE queue_id = b.queue_id AND {IS_OPEN} LIMIT 1 OFFSET ?) = 1",
        (MESSAGES_BYTES_MAX // MESSAGE_BYTES, RECIPIENTS_MAX),
    )
    large = sorted(queue_id for (queue_id,) in found)
    rows = connection.execute(
        "SELECT d.queue_id, d.recipients, d.holds FROM body b CROSS JOIN delivery d ON d.queue_id = b.queue_id"
        f" WHERE {IS_OPEN} AND (d.holds != '' OR b.queue_id NOT IN ({', '.join('?' * len(large))}))"
        " ORDER BY b.queue_id",
        large,
    )
    unlisted = [(queue_id, None, False) for queue_id in large]
    return list_waiting(heapq.merge(unlisted, _decode(iter(rows)), key=itemgetter(0)))


def _decode(rows: Iterator[Any]) -> Iterator[tuple[str, tuple[Recipient, ...] | None, bool]]:
    """Yield the queue id, the recipients (None if unreadable) and whether an operator holds it, for each delivery."""
    for queue_id, recipients, holds in rows:
        try:
            is_held = bool(holds) and any(hold.holder in _ORDERED for hold in decode_holds(holds))
            yield queue_id, decode_recipients(recipients), is_held
        except UNREADABLE:
            yield queue_id, None, False
