"""Reads all rows of a damaged SQLite database that can still be reached.

SQLite follows page after page and stops at the first bad one. So each table is read forwards up to the damage and
backwards down to it, and the gap between is halved again and again. That finds the large readable pieces first and
bounds the work where inner pages are lost with all rows below them.

Python's cursor fetches the next row before it returns the current one, and drops the current one if that fails. The
last row before the damage is therefore read alone."""

import sqlite3
from collections import deque
from collections.abc import Generator, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

PROBES_MAX = 200_000
"""Most ranges of rowids that are tried when reading a damaged table. Trying so many takes about ten seconds."""
BEYOND = 1 << 20
"""The number of rowids that are searched after the first damage, if the end of the table cannot be read."""
ENDLESS = 1 << 62
BEHIND_ALL = "\U0010ffff"
"""A string that sorts after every queue id."""
COPIES_MAX = 64
"""If a message's deliveries cannot be read together, the delivery numbers below this are tried one by one."""

WITHIN = "rowid > ? AND rowid <= ?"

Row = Sequence[Any]


def read_rows(connection: sqlite3.Connection, table: str, columns: str) -> Iterator[Row]:
    """Yield all readable rows of a table, each preceded by its rowid. They are in order up to the first damage."""
    select = f"SELECT rowid, {columns} FROM {table}"
    try:
        connection.execute(f"{select} LIMIT 0")
    except sqlite3.Error:
        return
    pieces = deque([_Piece(0, _read_last_rowid(connection, table))])
    for _ in range(PROBES_MAX):
        if not pieces:
            return
        piece = pieces.popleft()
        if piece.high - piece.low == 1:
            yield from _read(connection, f"{select} WHERE rowid = ?", (piece.high,))
        elif not (yield from piece.read(connection, select, "ASC")):
            if piece.high == ENDLESS:
                piece.high = piece.low + BEYOND
            if not (yield from piece.read(connection, select, "DESC")):
                pieces += piece.halve()


@dataclass(slots=True)
class _Piece:
    """A range of rowids that has not been read yet, above `low` and up to `high`."""

    low: int
    high: int

    def read(self, connection: sqlite3.Connection, select: str, order: str) -> Generator[Row, None, bool]:
        """Yield rows from one end, in the `order` ASC or DESC. Return False if damage stops the reading."""
        try:
            for row in connection.execute(f"{select} WHERE {WITHIN} ORDER BY rowid {order}", (self.low, self.high)):
                if order == "ASC":
                    self.low = row[0]
                else:
                    self.high = row[0] - 1
                yield row
        except sqlite3.Error:
            return False
        return True

    def halve(self) -> list[_Piece]:
        """Split the unread range into two halves."""
        middle = (self.low + self.high) // 2
        return [piece for piece in (_Piece(self.low, middle), _Piece(middle, self.high)) if piece.low < piece.high]


def read_deliveries(connection: sqlite3.Connection, columns: str, queue_id: str) -> list[Row]:
    """Return the readable deliveries of a message, in the order of their copy numbers."""
    select = f"SELECT {columns} FROM delivery WHERE queue_id = ?"
    try:
        return connection.execute(f"{select} ORDER BY copy", (queue_id,)).fetchall()
    except sqlite3.Error:
        one = f"{select} AND copy = ?"
        return [row for copy in range(COPIES_MAX) for row in _read(connection, one, (queue_id, copy))]


def read_ends(connection: sqlite3.Connection, columns: str) -> Iterator[Row]:
    """Yield the rows of the table `delivery` from each end up to the first damage. Some may be yielded twice."""
    for order in ("ASC", "DESC"):
        yield from _read(connection, f"SELECT {columns} FROM delivery ORDER BY queue_id {order}, copy {order}", ())


def find_gap(connection: sqlite3.Connection) -> tuple[str, str] | None:
    """Return the first and last queue id between which deliveries may be missing, or None if none are missing.

    The table is sorted by queue id, so what is read from either end without an error is complete.
    """
    low = ""
    high = ""
    try:
        for row in connection.execute("SELECT queue_id, recipients FROM delivery ORDER BY queue_id, copy"):
            low = row[0]
    except sqlite3.Error:
        for row in _read(connection, "SELECT queue_id, recipients FROM delivery ORDER BY queue_id DESC, copy DESC", ()):
            high = row[0]
        return low, high or BEHIND_ALL
    return None


def is_whole(connection: sqlite3.Connection, table: str, column: str) -> bool:
    """Return True if a column can be read in every row of a table."""
    try:
        connection.execute(f"SELECT sum(length({column})) FROM {table} NOT INDEXED").fetchone()
    except sqlite3.Error:
        return False
    return True


def _read(connection: sqlite3.Connection, question: str, values: Sequence[Any]) -> Iterator[Row]:
    """Yield the rows of a query up to the first error."""
    try:
        yield from connection.execute(question, values)
    except sqlite3.Error:
        return


def _read_last_rowid(connection: sqlite3.Connection, table: str) -> int:
    """Return the highest rowid of a table, or `ENDLESS` if the end of the table cannot be read."""
    try:
        return connection.execute(f"SELECT max(rowid) FROM {table}").fetchone()[0] or 0
    except sqlite3.Error:
        return ENDLESS
