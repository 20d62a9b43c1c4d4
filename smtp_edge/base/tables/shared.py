"""Lets all users of a table's file, such as several listeners, share one parsed copy of it.

The text is parsed again only if its bytes differ, so a reload or a `touch` costs next to nothing. Users must not change
what they get. Sinks open tables by their names alone, so the copies are registered for the whole process. A copy is
freed with its last user.
"""

import contextlib
import hashlib
import threading
from collections.abc import Callable, Hashable, Iterator
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

from smtp_edge.base.runtime.watched_files import FileVersion, read_file_version
from smtp_edge.config.files.tables import TableError, parse_table, read_table, skip_nothing

LINES_NAMED_MAX = 10
"""Most lines of one file that a warning names."""
_TABLES: WeakValueDictionary[Hashable, SharedTable[Any]] = WeakValueDictionary()
_KEPT: dict[object, set[SharedTable[Any]]] = {}
"""The tables that each running `keep_tables` holds on to."""
_LOCK = threading.Lock()


class SharedTable[T]:
    """A file with one way of parsing it. Get one from `share_table`."""

    def __init__(self, path: Path, parse: Callable[[str], T], *, is_exact: bool, is_strict: bool) -> None:
        self.path = path
        self.version: FileVersion | None = None
        """The version of the file that has last been parsed to its end."""
        self._parse = parse
        self._is_exact = is_exact
        self._is_strict = is_strict
        self._lock = threading.Lock()
        self._digest = b""
        self._result: tuple[T, list[str]] | str = ""
        """What `load` returns for the bytes with that digest, or the text of their mistake."""

    def load(self) -> tuple[T, list[str]]:
        """Return the file's present content, and warnings about doubtful lines. Blocks. Raises OSError, TableError."""
        if self.path.is_fifo():  # opening it could block for ever
            raise TableError(f"{self.path} is a pipe, but a table must be a file that can be read again")
        with self._lock:
            version = read_file_version(self.path)
            raw = read_table(self.path)
            digest = hashlib.sha256(raw).digest()
            if digest != self._digest:
                self._result = self._parse_bytes(raw)
                self._digest = digest
            self.version = version
            if isinstance(self._result, str):
                raise TableError(self._result)
            return self._result

    def _parse_bytes(self, raw: bytes) -> tuple[T, list[str]] | str:
        notes: list[str] = []

        def note(doubt: TableError) -> None:
            if len(notes) < LINES_NAMED_MAX:
                notes.append(f"{self.path}: {doubt}")

        doubt = skip_nothing if self._is_strict else note
        try:
            return parse_table(self.path, raw, self._parse, doubt, is_exact=self._is_exact), notes
        except TableError as error:
            return str(error)


def share_table[T](
    path: Path, parse: Callable[..., T], *settings: Hashable, is_exact: bool = False, is_strict: bool = False
) -> SharedTable[T]:
    """Return the table that `parse(text, *settings)` makes of a file, which equal arguments share. Nothing is read yet.

    `parse` must depend on nothing but its arguments. `is_exact` is that of `drop_invisible`, whose doubts are mistakes
    with `is_strict`, and otherwise warnings.
    """
    own = SharedTable(path, lambda text: parse(text, *settings), is_exact=is_exact, is_strict=is_strict)
    with _LOCK:
        table = _TABLES.setdefault((path, parse, settings, is_exact, is_strict), own)
        for kept in _KEPT.values():
            kept.add(table)
    return table


@contextlib.contextmanager
def keep_tables() -> Iterator[None]:
    """Keep the tables that are opened meanwhile, for work that opens and drops the same files several times."""
    key = object()
    with _LOCK:
        _KEPT[key] = set()
    try:
        yield
    finally:
        with _LOCK:
            del _KEPT[key]
