"""Checks the files that a running node uses, so that a renewed certificate or a changed secret needs no reload.

The values themselves are `smtp_edge.base.runtime.watched_files.Watched`. This module only calls them at intervals, and
shows those whose files cannot be used, or only in part, in `smtpmesh health`.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Any

import structlog

from smtp_edge.base.monitoring.causes import Cause
from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.base.runtime.watched_files import Watched, include_nested

log = structlog.get_logger()

CHECK_S = 2.0
"""The time between two checks. A change is in use after the second check that sees it."""


class FileWatcher:
    """Keeps the values that `list_watched` returns up to date. The list may differ from one check to the next."""

    def __init__(self, list_watched: Callable[[], Iterable[Watched[Any]]], problems: Problems) -> None:
        self._list_watched = list_watched
        self._problems = problems
        self._reported: dict[tuple[Cause, str], str] = {}

    async def run(self) -> None:
        """Check the files periodically, until cancelled."""
        while True:
            await asyncio.sleep(CHECK_S)
            await self.check()

    async def check(self) -> None:
        """Read the files that have changed, and report those that cannot be used."""
        named = list(self._list_watched())
        watched = list(include_nested(named))
        versions = await asyncio.to_thread(lambda: [item.find_version() for item in watched])  # a mount may hang
        for item, version in zip(watched, versions, strict=True):
            await item.check(version)
        texts = {(Cause.LINES_SKIPPED, str(item)): item.warning for item in named if item.warning}
        for _, text in texts.items() - self._reported.items():
            # Event file.partly_used: Some lines of a [table](tables.md) are skipped.
            log.warning("file.partly_used", reason=text)
        for item in watched:
            if item.fault:
                texts[Cause.FILE_UNUSABLE, str(item)] = f"the previous content stays in use: {item.describe_fault()}"
        for key in self._reported.keys() - texts.keys():
            self._problems.clear(*key)
        for key, text in texts.items():
            self._problems.show(*key, text)
        self._reported = texts
