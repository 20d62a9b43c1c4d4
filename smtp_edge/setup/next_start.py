"""Warns while the files on disk have a mistake with which a running node would not start again.

The configuration is tried as by `reload --dry-run` whenever one of its two files has changed, or a file that it names
has appeared, vanished or become unreadable. A damaged file that is in use is reported by `file_watcher` instead.
"""

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable
from pathlib import Path

from smtp_edge.base.runtime.watched_files import read_file_version
from smtp_edge.config.files.shared_file import Sources, read_sources
from smtp_edge.config.files.toml_file import ConfigurationError
from smtp_edge.config.text_files import REPLACING_FILE
from smtp_edge.setup.file_watcher import CHECK_S

RETRY_CHECKS = 15
"""A mistake may be in any file, so the configuration is tried again after this many checks without a change."""


class NextStart:
    """Watches the files of one node. `try_files` checks them, and returns False if they have a mistake."""

    def __init__(self, sources: Sources, try_files: Callable[[], Awaitable[bool]]) -> None:
        self._config = sources.path
        self._try_files = try_files
        self._list_files(sources)
        self._seen = self._read_state()
        self._tried = self._seen
        """The state of the files at the last trial, which at first is the start itself."""
        self._checks_left: int | None = None
        """The number of checks until the next trial, or None if there is no mistake."""

    async def run(self) -> None:
        """Check the files periodically, until cancelled."""
        while True:
            await asyncio.sleep(CHECK_S)
            await self.check()

    async def check(self) -> None:
        """Try the configuration if two checks in a row have seen the same change, so that a writer can finish."""
        state = await asyncio.to_thread(self._read_state)
        is_settled = state == self._seen
        self._seen = state
        if self._checks_left:
            self._checks_left -= 1
        if not is_settled or (state == self._tried and self._checks_left != 0):
            return
        with contextlib.suppress(ConfigurationError):
            await asyncio.to_thread(lambda: self._list_files(read_sources(self._config)))
        self._tried = state
        self._checks_left = None if await self._try_files() else RETRY_CHECKS

    def _list_files(self, sources: Sources) -> None:
        self._own: list[Path] = [sources.path, sources.folder / REPLACING_FILE, *filter(None, [sources.shared_path])]
        self._named = [file.path for file in sources.list_used_files()]

    def _read_state(self) -> object:
        return [*map(read_file_version, self._own)], [os.access(path, os.R_OK) for path in self._named]
