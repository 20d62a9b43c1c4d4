"""Keeps facts that the whole cluster shares in an SQLite file in the node's data folder.

Of two facts with the same kind and key, the one with the higher version is valid, so nodes can merge what they know in
any order. A fact is withdrawn by a later version with an empty body, which stays until it expires.

Each stored fact gets a position, by which other nodes ask for what is new. Positions follow the clock, and the file
records the ranges that it has given out. A reader whose position is from another file, as after a restore, starts over.
"""

import abc
import asyncio
import contextlib
import os
import sqlite3
from collections.abc import Awaitable, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import ClassVar, NamedTuple

import msgspec

from gossip.durable_file import replace_file
from smtp_edge.base.monitoring.causes import Cause
from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.base.runtime.mapped_files import prepare_wal_index
from smtp_edge.config.file_lookup import exists

PAGE_COUNT = 1000
"""The most facts that are read at once. The event loop needs a few milliseconds for them."""
UNWRITTEN_MAX = 10_000
"""The most facts that wait while the file cannot be written. Older ones are then known only in memory."""
DAMAGED_SHOWN_S = 3600.0
_TABLES = """
PRAGMA journal_mode = WAL;
PRAGMA synchronous = FULL;
CREATE TABLE IF NOT EXISTS fact (
    position INTEGER PRIMARY KEY, kind TEXT NOT NULL, key TEXT NOT NULL, version REAL NOT NULL,
    expires_s REAL NOT NULL, body TEXT NOT NULL, UNIQUE (kind, key)
);
CREATE TABLE IF NOT EXISTS source (node_id TEXT PRIMARY KEY, position INTEGER NOT NULL);
CREATE TABLE IF NOT EXISTS run (first INTEGER PRIMARY KEY, last INTEGER NOT NULL);
"""
COLUMNS = "kind, key, version, expires_s, body"
_IS_LAST = "position = (SELECT max(position) FROM fact)"
_DAMAGE = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)


class JournalError(Exception):
    """Raised when the file cannot be read or written."""


class _FactsLost(sqlite3.DatabaseError):
    """Raised for damage that SQLite does not report by itself."""

    sqlite_errorcode = sqlite3.SQLITE_CORRUPT


class Fact(NamedTuple):
    """Something that all nodes should know."""

    kind: str
    key: str
    version: float
    expires_s: float
    """The Unix time at which the fact ends."""
    body: str = ""


class Page(NamedTuple):
    """Facts in the order in which they were stored, and the position from which to go on."""

    facts: list[Fact]
    position: int
    has_more_entries: bool = False
    """True if later pages may have facts for which mail waits."""


class Source(NamedTuple):
    """Another node, and the positions between which a page of its facts lies."""

    node_id: str
    after: int
    position: int


class Journal(abc.ABC):
    """The facts of one node. `on_fact` is called with each valid fact at the start, and with each new one on disk.

    `wall` returns the Unix time. The coroutines raise JournalError, and open the file again at the next call.
    """

    FILE: ClassVar[str]
    KEPT_S: ClassVar[str]
    """`compute_kept_s` in SQL."""
    AWAITED_KIND: ClassVar[str] = ""
    """The kind of the facts that a node should have before it sends mail."""
    CONSEQUENCE: ClassVar[str] = "nothing is learned"
    """What it means for the operator that the file cannot be used."""

    def __init__(
        self, folder: Path, wall: Callable[[], float], problems: Problems, on_fact: Callable[[Fact], None]
    ) -> None:
        self._path = folder / self.FILE
        self._wall = wall
        self._problems = problems
        self._on_fact = on_fact
        self._thread = ThreadPoolExecutor(1, self._path.stem)
        self._connection: sqlite3.Connection | None = None
        self._stamps: list[tuple[int, ...]] = []
        """The state in which the last call has left the file and its log."""
        self._position = 0
        self._first_position = 0
        """The first position that was given out since the file was opened, or 0."""
        self._entry_position = 0
        """The position of the newest fact of `AWAITED_KIND`."""
        self.replaced_count = 0
        """How often a damaged file was replaced with an empty one."""
        self._unwritten: list[Fact] = []
        self._has_unwritten = asyncio.Event()
        self._news = asyncio.Event()

    @abc.abstractmethod
    def compute_kept_s(self, fact: Fact) -> float:
        """Return the Unix time at which a fact is forgotten."""

    @abc.abstractmethod
    def _log_failure(self, error: Exception) -> None:
        """Log that the file cannot be used."""

    async def replay(self) -> None:
        """Pass all stored facts to `on_fact`."""
        page = await self.read_after(0)
        while page.facts:
            for fact in page.facts:
                self._on_fact(fact)
            page = await self.read_after(page.position)

    async def check(self) -> None:
        """Replace the file if another program has removed or damaged it. A failure is reported, and not raised."""
        with contextlib.suppress(JournalError):
            await self._run(lambda _: None)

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
            with contextlib.suppress(JournalError):
                await self.flush()

    async def flush(self) -> None:
        """Store the facts from `write_soon` now. After a failure, they wait for the next call."""
        self._has_unwritten.clear()
        facts = self._unwritten
        self._unwritten = []
        try:
            await self.write(facts)
        except JournalError:
            self._unwritten[:0] = facts[-UNWRITTEN_MAX:]
            raise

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

    async def copy_page(self, node_id: str, fetch: Callable[[int], Awaitable[Page]]) -> Page:
        """Store the next facts of another node, and return them. `fetch` gets the position reached so far."""
        after = await self._run(_select_source, node_id)
        page = await fetch(after)
        if page.position != after:
            await self.write(page.facts, Source(node_id, after, page.position))
        return page

    async def forget(self, kind: str, keys: Sequence[str]) -> None:
        """Delete facts at this node only, unless they are withdrawn."""
        statement = f"DELETE FROM fact WHERE kind = ? AND key = ? AND body != '' AND NOT {_IS_LAST}"
        if keys:
            await self._run(lambda connection: connection.executemany(statement, [(kind, key) for key in keys]).close())

    async def prune(self) -> None:
        """Delete the facts that are no longer kept. The last one stays, because its position must not be used again."""
        statement = f"DELETE FROM fact WHERE {self.KEPT_S} <= ? AND NOT {_IS_LAST}"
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
        self._problems.clear(Cause.STATE_FILE, self.FILE)
        for fact in stored:
            self._on_fact(fact)
        if stored:
            self._news.set()
            self._news = asyncio.Event()

    async def _run[T](self, work: Callable[..., T], *arguments: object) -> T:
        """Call `work` with the connection in the journal's thread. A damaged file is set aside, and replaced."""
        try:
            return await asyncio.get_running_loop().run_in_executor(self._thread, self._call, work, arguments)
        except (sqlite3.Error, OSError) as error:
            self._log_failure(error)
            if _is_damage(error):
                self.replaced_count += 1
                text = f"{self._path} was damaged ({error}), and is filled again with what the cluster still knows"
                self._problems.show(
                    Cause.STATE_FILE, self.FILE, text, lasts_s=DAMAGED_SHOWN_S, key=f"damaged {self.FILE}"
                )
            else:
                self._problems.show(
                    Cause.STATE_FILE, self.FILE, f"{self._path} cannot be used, so {self.CONSEQUENCE}: {error}"
                )
            raise JournalError(str(error)) from error

    # -- in the journal's thread ---------------------------------------------------------------------------------------

    def _call[T](self, work: Callable[..., T], arguments: Sequence[object]) -> T:
        try:
            if self._connection is not None and self._stamps != self._read_stamps():
                self._reopen()
            connection = self._connection or self._connect()
            with connection:
                result = work(connection, *arguments)
            self._stamps = self._read_stamps()
            return result
        except sqlite3.Error as error:
            self.close_file()
            if _is_damage(error):
                self._path.replace(self._path.with_suffix(".damaged"))
                Path(f"{self._path}-wal").unlink(missing_ok=True)
            raise

    def _read_stamps(self) -> list[tuple[int, ...]]:
        stamps: list[tuple[int, ...]] = []
        for suffix in ("", "-wal"):
            with contextlib.suppress(FileNotFoundError):
                status = os.stat(f"{self._path}{suffix}")
                stamps.append((status.st_ino, status.st_size, status.st_mtime_ns))
        return stamps

    def _reopen(self) -> None:
        """Check a file that another program has changed. SQLite would go on with its cache, or with a deleted file."""
        position = self._position
        self.close_file()
        connection = self._connect()
        if self._position < position or connection.execute("PRAGMA integrity_check(1)").fetchall() != [("ok",)]:
            raise _FactsLost("it was removed or overwritten while in use")

    def _connect(self) -> sqlite3.Connection:
        if not exists(self._path):
            replace_file(self._path, b"", mode=0o600)
        prepare_wal_index(self._path)
        connection = sqlite3.connect(self._path, check_same_thread=False)
        self._connection = connection
        connection.executescript(_TABLES)
        newest = "SELECT coalesce(max(position), 0) FROM fact"
        self._position = connection.execute(newest).fetchone()[0]
        self._entry_position = connection.execute(f"{newest} WHERE kind = ?", (self.AWAITED_KIND,)).fetchone()[0]
        self._first_position = 0
        return connection

    def _select_after(self, connection: sqlite3.Connection, position: int, wall: float) -> Page:
        own = "SELECT 1 FROM fact WHERE position = ? UNION ALL SELECT 1 FROM run WHERE ? BETWEEN first AND last"
        if not connection.execute(own, (position, position)).fetchall():
            position = 0
        query = (
            f"SELECT position, {COLUMNS} FROM fact WHERE position > ? AND {self.KEPT_S} > ? ORDER BY position LIMIT ?"
        )
        rows = connection.execute(query, (position, wall, PAGE_COUNT)).fetchall()
        position = rows[-1][0] if rows else position
        has_more_entries = len(rows) == PAGE_COUNT and position < self._entry_position
        return Page([Fact(*row[1:]) for row in rows], position, has_more_entries)

    def _merge(
        self, connection: sqlite3.Connection, facts: Sequence[Fact], source: Source | None, wall: float
    ) -> list[Fact]:
        # If the file was replaced while the page was under way, it lacks the earlier pages.
        if source is not None and _select_source(connection, source.node_id) == source.after:
            connection.execute("INSERT OR REPLACE INTO source VALUES (?, ?)", (source.node_id, source.position))
        stored = []
        for fact in self._select_newer(connection, facts, wall):
            self._position = max(self._position + 1, int(wall * 1_000_000))
            self._first_position = self._first_position or self._position
            if fact.kind == self.AWAITED_KIND:
                self._entry_position = self._position
            connection.execute("INSERT OR REPLACE INTO fact VALUES (?, ?, ?, ?, ?, ?)", (self._position, *fact))
            stored.append(fact)
        if stored:
            connection.execute("INSERT OR REPLACE INTO run VALUES (?, ?)", (self._first_position, self._position))
        return stored

    def _select_newer(self, connection: sqlite3.Connection, facts: Sequence[Fact], wall: float) -> Iterator[Fact]:
        """Yield the facts that replace the stored ones. Equal versions are ordered by their contents."""
        query = f"SELECT version, body, expires_s FROM fact WHERE kind = ? AND key = ? AND {self.KEPT_S} > ?"
        for fact in facts:
            known = connection.execute(query, (fact.kind, fact.key, wall)).fetchone()
            if self.compute_kept_s(fact) > wall and (
                known is None or (fact.version, fact.body, fact.expires_s) > known
            ):
                yield fact


def encode_body(body: msgspec.Struct) -> str:
    """Return the body of a fact as JSON."""
    return msgspec.json.encode(body).decode()


def decode_body[T](fact: Fact, kind: type[T]) -> T | None:
    """Return the body of a fact, or None if it is withdrawn or unreadable."""
    try:
        return msgspec.json.decode(fact.body, type=kind)
    except msgspec.DecodeError:
        return None


def _select_source(connection: sqlite3.Connection, node_id: str) -> int:
    query = "SELECT coalesce(max(position), 0) FROM source WHERE node_id = ?"
    return int(connection.execute(query, (node_id,)).fetchone()[0])


def _is_damage(error: Exception) -> bool:
    return isinstance(error, sqlite3.DatabaseError) and getattr(error, "sqlite_errorcode", 0) & 0xFF in _DAMAGE
