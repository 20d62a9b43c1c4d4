"""Tables in text files that operators can edit while the relay runs."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from smtp_edge.base.runtime.watched_files import FileOwner, Watched
from smtp_edge.config.tables import load_table

T = TypeVar("T")


def watch_table(owner: FileOwner, path: str, parse: Callable[[str], T], kind: str = "table") -> Watched[T]:
    """Build a table from a file with `parse`, now and whenever the file changes. Raises OSError or TableError.

    `kind` is the first word of the log events.
    """
    return owner.watch_files(lambda: load_table(Path(path), parse), path, kind=kind)


def list_watched(*owners: FileOwner) -> tuple[Watched[object], ...]:
    """Return the watched files of several tables or lists, as the `watched_files` of the object that uses them."""
    return tuple(watched for owner in owners for watched in owner.watched_files)
