"""Tables in text files that operators can edit while the node runs."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from smtp_edge.base.runtime.watched_files import FileOwner, Watched
from smtp_edge.config.tables import TableError, load_table

T = TypeVar("T")

LINES_NAMED_MAX = 10
"""Most lines of one file that a warning names."""


def watch_table(
    owner: FileOwner, path: str, parse: Callable[[str], T], kind: str = "table", *, is_exact: bool = False
) -> Watched[T]:
    """Build a table from a file with `parse`, now and whenever the file changes. Raises OSError or TableError.

    `kind` is the first word of the log events. `is_exact` is that of `drop_invisible`, whose doubts become warnings.
    """
    notes: list[str] = []

    def load() -> T:
        doubts: list[TableError] = []
        value = load_table(Path(path), parse, doubts.append, is_exact=is_exact)
        notes[:] = [f"{path}: {doubt}" for doubt in doubts[:LINES_NAMED_MAX]]
        return value

    watched = owner.watch_files(load, path, kind=kind)
    watched.notes = notes
    return watched


def list_watched(*owners: FileOwner) -> tuple[Watched[object], ...]:
    """Return the watched files of several tables or lists, as the `watched_files` of the object that uses them."""
    return tuple(watched for owner in owners for watched in owner.watched_files)
