"""Lookup tables in text files that operators can edit while the relay runs."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Generic, TypeVar

import structlog

from smtp_edge.config.text_files import read_text

log = structlog.get_logger()

T = TypeVar("T")


class TableFile(Generic[T]):
    """A table that `parse` builds from a text file, and builds again when the file changes.

    The constructor raises OSError if the file cannot be read, or ValueError if it has a mistake.
    """

    def __init__(self, path: Path, parse: Callable[[str], T]) -> None:
        self._path, self._parse = path, parse
        self._version = _version(path)
        self._table = self._read()

    def _read(self) -> T:
        try:
            return self._parse(read_text(self._path))
        except ValueError as error:
            raise ValueError(f"{self._path}: {error}") from None

    def current(self) -> T:
        """Return the table, rereading the file if it has changed.

        If the file now has a mistake or is gone, log that once and keep the previous table.
        """
        version = _version(self._path)
        if version != self._version:
            self._version = version
            try:
                self._table = self._read()
                log.info("table.read", path=str(self._path))
            except (OSError, ValueError) as error:
                log.error("table.not_read", path=str(self._path), reason=str(error))
        return self._table


def _version(path: Path) -> tuple[int, ...]:
    try:
        status = path.stat()
    except OSError:
        return ()
    return status.st_mtime_ns, status.st_size, status.st_ino


def join_lines(text: str) -> Iterator[tuple[int, str]]:
    """Yield each entry of a table with the number of its first line, skipping empty lines and comments.

    As in Postfix's tables, a line that begins with whitespace continues the previous one. Raises ValueError if there is
    no previous one.
    """
    began, entry = 0, ""
    for number, line in enumerate(text.splitlines(), 1):
        if not line.strip() or line.lstrip().startswith("#"):
            continue
        if line[0] not in " \t":
            if entry:
                yield began, entry
            began, entry = number, line
        elif entry:
            entry += f" {line.strip()}"
        else:
            raise ValueError(f"line {number}: it is indented, but there is no entry to continue")
    if entry:
        yield began, entry
