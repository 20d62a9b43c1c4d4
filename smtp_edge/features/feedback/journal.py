"""Keeps the facts that the cluster has learned from feedback in `feedback.sqlite`, in the node's data folder.

Of two facts with the same kind and key, the one with the higher version is valid, so nodes can merge what they know in
any order. A fact is withdrawn by a later version with an empty body, which stays until it expires.

Each stored fact gets a position, by which other nodes ask for what is new. Positions follow the clock, so that they go
on rising when the file is restored from a backup or lost. The file is separate from the queue, because a new table in
PostgreSQL would need a privilege that the node may lack.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sqlite3
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple, TypeVar

import structlog

from smtp_edge.base.monitoring.findings import Cause
from smtp_edge.base.monitoring.problems import Problems

log = structlog.get_logger()
T = TypeVar("T")

FILE = "feedback.sqlite"
PAGE_COUNT = 1000
"""The most facts that are read at once. The event loop needs a few milliseconds for them."""
DAMAGED_SHOWN_S = 3600.0
_TABLES = """
PRAGMA journal_mode = WAL;
PRAGMA synchronous = FULL;
CREATE TABLE IF NOT EXISTS fact (
    position INTEGER PRIMARY KEY, kind TEXT NOT NULL, key TEXT NOT NULL, version REAL NOT NULL,
    expires_s REAL NOT NULL, body TEXT NOT NULL, UNIQUE (kind, key)
);
CREATE TABLE IF NOT EXISTS source (node_id TEXT PRIMARY KEY, position INTEGER NOT NULL);
"""
_COLUMNS = "kind, key, version, expires_s, body"
_DAMAGE = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)


class JournalError(Exception):
    """Raised when the file cannot be read or written."""


class Fact(NamedTuple):
    """Something that all nodes should know."""

    kind: str
    key: str
    version: float
    expires_s: float
    """The Unix time at which the fact is forgotten."""
    body: str = ""


class Page(NamedTuple):
    """Facts in the order in which they were stored, and the position from which to go on."""

    facts: list[Fact]
    position: int


class Source(NamedTuple):
    """Another node, and the position up to which its facts have been copied."""

    node_id: str
    position: int


class Journal:
    """The facts of one node. `on_fact` is called with each valid fact at the start, and with each new one on disk.

    `wall` returns the Unix time. The coroutines raise JournalError, and open the file again at the next call.
    """

    def __init__(
        self, folder: Path, wall: Callable[[], float], problems: Problems, on_fact: Callable[[Fact], None]
    ) -> None:
        self._path = folder / FILE
        self._wall = wall
        self._problems = problems
        self._on_fact = on_fact
        self._thread = ThreadPoolExecutor(1, "feedback")
        self._connection: sqlite3.Connection | None = None
        self._position = 0
        self._unwritten: list[Fact] = []
        self._has_unwritten = asyncio.Event()
        self._news = asyncio.Event()

    async def replay(self) -> None:
        """Pass all stored facts to `on_fact`."""
        page = await self.read_after(0)
        while page.facts:
            for fact in page.facts:
                self._on_fact(fact)
            page = await self.read_after(page.position)

    async def write(self, facts: Sequence[Fact], source: Source | None = None) -> None:
        """Store those of the facts that are newer than the known ones, and the position of the node that has sent them.

        If the caller is cancelled, the write still ends and has its effects.
        """
        if facts or source is not None:
            task = asyncio.create_task(self._write(facts, source))
            task.add_done_callback(lambda _: task.cancelled() or task.exception())  # `_run` has reported it
            await asyncio.shield(task)

    def write_soon(self, fact: Fact) -> None:
        """Have `run` store a fact that may be lost in a crash."""
        self._unwritten.append(fact)
        self._has_unwritten.set()

    async def run(self) -> None:
        """Store the facts from `write_soon`, until cancelled."""
        while True:
            await self._has_unwritten.wait()
            self._has_unwritten.clear()
            facts = self._unwritten
            self._unwritten = []
            with contextlib.suppress(JournalError):
                await self.write(facts)

    async def read_after(self, position: int, wait_s: float = 0.0) -> Page:
        """Return the facts that were stored after a position. If there are none, wait up to `wait_s` for some."""
        news = self._news
        page = await self._run(self._select_after, position, self._wall())
        if page.facts or not wait_s:
            return page
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                await news.wait()
                return await self.read_after(position)
        return page

    async def read_source(self, node_id: str) -> int:
        """Return the position up to which the facts of another node have been copied."""
        query = "SELECT coalesce(max(position), 0) FROM source WHERE node_id = ?"
        return int(await self._run(lambda connection: connection.execute(query, (node_id,)).fetchone()[0]))

    async def search(self, kind: str, text: str, count_max: int) -> tuple[list[Fact], int]:
        """Return the newest valid facts of a kind whose keys contain `text`, and the number of all such facts."""
        rows = "FROM fact WHERE kind = ? AND instr(key, ?) > 0 AND expires_s > ? AND body != ''"
        values = (kind, text, self._wall())

        def select(connection: sqlite3.Connection) -> tuple[list[Fact], int]:
            newest = f"SELECT {_COLUMNS} {rows} ORDER BY version DESC, key LIMIT ?"
            facts = [Fact(*row) for row in connection.execute(newest, (*values, count_max))]
            return facts, connection.execute(f"SELECT count(*) {rows}", values).fetchone()[0]

        return await self._run(select)

    async def prune(self) -> None:
        """Delete the facts that have expired. The last one stays, because its position must not be used again."""
        statement = "DELETE FROM fact WHERE expires_s <= ? AND position < (SELECT max(position) FROM fact)"
        wall = self._wall()
        await self._run(lambda connection: connection.execute(statement, (wall,)).close())

    async def close(self) -> None:
        """Close the file, after the writes that are under way."""
        await asyncio.get_running_loop().run_in_executor(self._thread, self.close_file)
        self._thread.shutdown(wait=False)

    def close_file(self) -> None:
        """Close the file at once. No other thread may be using it."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    async def _write(self, facts: Sequence[Fact], source: Source | None) -> None:
        stored = await self._run(self._merge, facts, source, self._wall())
        self._problems.clear(Cause.STATE_FILE, FILE)
        for fact in stored:
            self._on_fact(fact)
        if stored:
            self._news.set()
            self._news = asyncio.Event()

    async def _run(self, work: Callable[..., T], *arguments: object) -> T:
        """Call `work` with the connection in the journal's thread. A damaged file is set aside, and replaced."""
        try:
            return await asyncio.get_running_loop().run_in_executor(self._thread, self._call, work, arguments)
        except (sqlite3.Error, OSError) as error:
            # Event feedback.file_failed: The file with reports and suppressed addresses cannot be used. If it is
            #   damaged, it is replaced, and the other nodes fill the new one.
            log.error("feedback.file_failed", path=str(self._path), reason=str(error))
            if _is_damage(error):
                text = f"{self._path} was damaged ({error}), and has only what other nodes know now"
                self._problems.show(Cause.STATE_FILE, FILE, text, lasts_s=DAMAGED_SHOWN_S, key=f"damaged {FILE}")
            else:
                self._problems.show(
                    Cause.STATE_FILE, FILE, f"{self._path} cannot be used, so nothing is learned: {error}"
                )
            raise JournalError(str(error)) from error

    # -- in the journal's thread ---------------------------------------------------------------------------------------

    def _call(self, work: Callable[..., T], arguments: Sequence[object]) -> T:
        try:
            connection = self._connection or self._connect()
            with connection:
                return work(connection, *arguments)
        except sqlite3.Error as error:
            self.close_file()
            if _is_damage(error):
                self._path.replace(self._path.with_suffix(".damaged"))
                Path(f"{self._path}-wal").unlink(missing_ok=True)
            raise

    def _connect(self) -> sqlite3.Connection:
        os.close(os.open(self._path, os.O_CREAT | os.O_RDWR, 0o600))
        connection = sqlite3.connect(self._path, check_same_thread=False)
        self._connection = connection
        connection.executescript(_TABLES)
        self._position = connection.execute("SELECT coalesce(max(position), 0) FROM fact").fetchone()[0]
        return connection

    def _select_after(self, connection: sqlite3.Connection, position: int, wall: float) -> Page:
        if position > self._position:  # the file is not the one that the caller has read
            position = 0
        query = f"SELECT position, {_COLUMNS} FROM fact WHERE position > ? AND expires_s > ? ORDER BY position LIMIT ?"
        rows = connection.execute(query, (position, wall, PAGE_COUNT)).fetchall()
        return Page([Fact(*row[1:]) for row in rows], rows[-1][0] if rows else position)

    def _merge(
        self, connection: sqlite3.Connection, facts: Sequence[Fact], source: Source | None, wall: float
    ) -> list[Fact]:
        if source is not None:
            connection.execute("INSERT OR REPLACE INTO source VALUES (?, ?)", source)
        stored = []
        for fact in _select_newer(connection, facts, wall):
            self._position = max(self._position + 1, int(wall * 1_000_000))
            connection.execute("INSERT OR REPLACE INTO fact VALUES (?, ?, ?, ?, ?, ?)", (self._position, *fact))
            stored.append(fact)
        return stored


def _select_newer(connection: sqlite3.Connection, facts: Sequence[Fact], wall: float) -> Iterator[Fact]:
    """Yield the facts that replace the stored ones. Equal versions are ordered by their bodies, as at all nodes."""
    query = "SELECT version, body FROM fact WHERE kind = ? AND key = ? AND expires_s > ?"
    for fact in facts:
        known = connection.execute(query, (fact.kind, fact.key, wall)).fetchone()
        if fact.expires_s > wall and (known is None or (fact.version, fact.body) > known):
            yield fact


def _is_damage(error: Exception) -> bool:
    return isinstance(error, sqlite3.DatabaseError) and getattr(error, "sqlite_errorcode", 0) & 0xFF in _DAMAGE
