"""Keeps the old content of a table or list in use while `script > file` is writing the new one.

A file that has become shorter in place is *unfinished* from then on:

    its writer                    the file applies
    has closed it                 when it has been quiet for `REWRITE_S`
    still has it open             when it has been quiet for `OPEN_S`
    ... and half of it is gone    only by `reload`; after `OPEN_S`, `health` names it

A file that only grows, or that is replaced by another, is never unfinished.
"""

from collections.abc import Callable
from pathlib import Path

from smtp_edge.base.runtime import watched_files
from smtp_edge.base.runtime.watched_files import FileVersion, Watched
from smtp_edge.base.tables.writers import has_writer

OPEN_S = 60.0
"""How long a script may pause. With a higher value, a file that is never closed applies later."""
ABANDONED = "it has lost half its size, and a program still has it open: end that program, or run smtpmesh reload"


class WatchedList[T](Watched[T]):
    """A value from one file of entries, of which any beginning looks like a whole file."""

    def __init__(self, load: Callable[[], T], path: Path, kind: str = "file") -> None:
        self._path = path
        self._load_list = load
        self._shortened: FileVersion | None = None
        """The version in use, if the file has become shorter than that."""
        self._is_forced = False
        super().__init__(self._watch_and_load, path, kind=kind)

    @property
    def is_unfinished(self) -> bool:
        if self._is_forced or not (version := self._find_rewrite()):
            return False
        if not has_writer(self._path):
            return version.quiet_s < watched_files.REWRITE_S
        assert self._shortened is not None
        return version.quiet_s < OPEN_S or version.size_bytes <= self._shortened.size_bytes / 2

    async def reload(self) -> None:
        self._is_forced = True
        try:
            await self.current()
        finally:
            self._is_forced = False

    async def _wait_for_writer(self) -> None:
        """Wait only for a file that has just been shortened and closed, so that the next look-up has the change."""
        is_known = self._shortened == self._loaded[0]
        version = self._find_rewrite()
        if not version or self._is_forced:
            return
        if not is_known and not has_writer(self._path):
            await super()._wait_for_writer()
        elif version.quiet_s >= OPEN_S and self.is_unfinished:
            self.fault = ABANDONED

    def _find_rewrite(self) -> FileVersion | None:
        """Return the file's version if it has become shorter in place since it was read, even if it has grown again."""
        (before,) = self._loaded
        (now,) = self.find_version()
        if not (before and now) or now.inode != before.inode:
            return None
        if now.size_bytes < before.size_bytes:
            self._shortened = before
        return now if self._shortened == before else None

    def _watch_and_load(self) -> T:
        has_writer(self._path)  # the next writer is seen only if the watch is there before it
        return self._load_list()
