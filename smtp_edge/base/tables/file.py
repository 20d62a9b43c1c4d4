"""Tables in text files that operators can edit while the node runs.

A look-up in a file that has changed waits until the file has been read. The exceptions are `accept_early`, and a file
that is unfinished (`watched_list.py`).
"""

from collections.abc import Awaitable, Callable, Collection, Hashable
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from smtp_edge.base.runtime.watched_files import FileOwner, Watched
from smtp_edge.base.tables.shared import SharedTable, share_table
from smtp_edge.base.tables.watched_list import WatchedList
from smtp_edge.config.files.tables import TableError

LARGE_BYTES = 512 * 1024
"""The size from which a file counts as large. Such a list has some 25,000 lines, and takes 0.2 s to read."""


@dataclass(slots=True)
class _EarlyAnswer:
    """A question that the previous content of some files may answer."""

    files: Collection[Watched[Any]]
    is_outdated: bool = False
    """True once the previous content of a file has been used."""


_EARLY: ContextVar[_EarlyAnswer | None] = ContextVar("early_answer", default=None)


class TableFile[T](WatchedList[T]):
    """One user's view of a shared table, whose value `build` makes of the shared content."""

    def __init__(self, table: SharedTable[Any], build: Callable[[Any], T], kind: str) -> None:
        self._table = table
        self._build = build
        super().__init__(self._load_table, table.path, kind=kind)

    async def current(self) -> T:
        early = _EARLY.get()
        if early is None or self not in early.files:
            return await super().current()
        if self._is_large_and_unread() and self.begin_reading():
            early.is_outdated = True
            return self.value
        return await super().current()

    def _is_large_and_unread(self) -> bool:
        (version,) = self.find_version()
        return version is not None and version != self._table.version and version.size_bytes >= LARGE_BYTES

    def _load_table(self) -> T:
        content, notes = self._table.load()
        try:
            value = self._build(content)
        except TableError as error:
            raise TableError(f"{self._table.path}: {error}") from None
        self.notes = notes
        return value


def watch_table[T](
    owner: FileOwner,
    path: str,
    parse: Callable[..., Any],
    *settings: Hashable,
    build: Callable[[Any], T] = lambda content: content,
    kind: str = "table",
    is_exact: bool = False,
) -> Watched[T]:
    """Read a table from a file, now and whenever the file changes. Raises OSError or TableError.

    `parse`, `settings` and `is_exact` are those of `share_table`. `build` adds what each user needs for itself, such as
    connections and further files. `kind` is the first word of the log events.
    """
    watched = TableFile(share_table(Path(path), parse, *settings, is_exact=is_exact), build, kind)
    owner.watched_files = (*owner.watched_files, watched)
    return watched


async def accept_early[T](owner: FileOwner, ask: Callable[[], Awaitable[T]], accepting: T) -> T:
    """Return the answer of `ask`. While a large file of `owner` is being read, its previous content may answer.

    That answer stands only if it is `accepting`. Otherwise `ask` is called again, and waits for the new content.
    """
    early = _EarlyAnswer(owner.watched_files)
    token = _EARLY.set(early)
    try:
        answer = await ask()
    finally:
        _EARLY.reset(token)
    return await ask() if early.is_outdated and answer != accepting else answer


def list_watched(*owners: FileOwner) -> tuple[Watched[object], ...]:
    """Return the watched files of several tables or lists, as the `watched_files` of the object that uses them."""
    return tuple(watched for owner in owners for watched in owner.watched_files)
