"""Keeps the counts of senders on disk, so that limits outlive a restart or a crash of the node.

Counts are appended to a file as lines of JSON, before the client gets its reply. They survive the end of the
process, and after the next `sync` also a power failure. Since the higher of two counts is right, lines may be read in
any order, and a damaged line is skipped.
"""

import asyncio
import contextlib
import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec
import structlog

from gossip.durable_file import write_all
from smtp_edge.base.monitoring.causes import Cause
from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.base.runtime.loop_batch import get_loop_batch
from smtp_edge.base.storage.spool import sync, sync_directory
from smtp_edge.config.file_lookup import exists
from smtp_edge.features.senders.ledger import Ledger, Row

log = structlog.get_logger()

FILE = "sender-counts.jsonl"
"""The file to which counts are appended."""
OLDER_FILE = "sender-counts.older.jsonl"
"""The name of the previous file while its counts are being written to a new one."""
GROWTH_BYTES = 4 * 1024 * 1024
"""The file is rewritten when it is this much larger than twice its size after the last rewrite."""
ROWS_TOGETHER = 500
"""The number of senders that are written before other work gets a turn on the event loop."""


class Journal:
    """The files in `folder` that hold the counts of a ledger. Nothing is written until there is a count."""

    def __init__(self, folder: Path, ledger: Ledger, problems: Problems, wall: Callable[[], float] = time.time) -> None:
        self._path = folder / FILE
        self._older_path = folder / OLDER_FILE
        self._ledger = ledger
        self._problems = problems
        self._wall = wall
        self._descriptor: int | None = None
        self._size_bytes = 0
        self._rewritten_bytes = 0
        self._failed = False
        self._unsynced = False
        self._unwritten: list[Row] = []

    def load(self) -> None:
        """Read the counts into the ledger. This blocks."""
        decode = msgspec.json.Decoder(Row).decode
        wall = self._wall()
        damaged = 0
        for path in (self._older_path, self._path):
            try:
                with path.open("rb") as file:
                    for line in filter(bytes.strip, file):
                        self._size_bytes += len(line)
                        try:
                            (name, sender), cells = decode(line)
                        except msgspec.DecodeError, ValueError, RecursionError:
                            damaged += 1
                            continue
                        if (table := self._ledger.find_table(name)) is not None:
                            table.merge(sender, cells, wall)
            except FileNotFoundError:
                continue
            except OSError as error:
                # Event sender.counts_not_read: The file of the senders' counts cannot be read.
                log.warning("sender.counts_not_read", path=str(path), reason=error.strerror)
        if damaged:
            # Event sender.counts_damaged: Some lines in the file of the senders' counts are damaged, and were skipped.
            log.warning("sender.counts_damaged", path=str(self._path), lines=damaged)

    def append(self, rows: Sequence[Row]) -> None:
        """Write counts at the end of this iteration of the event loop. No message has its reply by then."""
        if not self._unwritten:
            get_loop_batch(asyncio.get_running_loop()).call(self._flush)
        self._unwritten += rows

    def _flush(self) -> None:
        """Write the counts that were appended. A failure is reported and not raised, so that mail goes on."""
        rows = self._unwritten
        if not rows:
            return
        self._unwritten = []
        try:
            if self._descriptor is None:
                self._descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
            # The first line end closes a line that a full disk or a power failure has cut off.
            lines = b"\n" + b"\n".join(map(msgspec.json.encode, rows))
            self._size_bytes += len(lines)
            self._unsynced = True
            write_all(self._descriptor, lines)
        except OSError as error:
            self._report(error)

    async def sync(self) -> None:
        """Make the counts that were appended since the last call durable. A failure is reported and not raised."""
        self._flush()
        if self._unsynced:
            self._unsynced = False
            try:
                await asyncio.to_thread(sync, self._path)
                await asyncio.to_thread(sync_directory, self._path.parent)
            except OSError as error:
                self._report(error)

    async def tidy(self) -> None:
        """Drop expired counts from memory. Rewrite the file if it has grown too much, or if a write has failed."""
        rewrite = self._failed or self._size_bytes > 2 * self._rewritten_bytes + GROWTH_BYTES
        if rewrite:
            self.close()
            self._failed = False
            self._size_bytes = 0
            with contextlib.suppress(OSError):  # then the counts are appended to the present file
                if not exists(self._older_path):  # otherwise the last rewrite has not ended, and both files are needed
                    self._path.rename(self._older_path)
        keys = self._ledger.list_keys()
        for start in range(0, len(keys), ROWS_TOGETHER):
            rows = [self._ledger.find_row(key, self._wall()) for key in keys[start : start + ROWS_TOGETHER]]
            if rewrite:
                self.append([(key, cells) for key, cells in rows if cells])
            await asyncio.sleep(0)
        await self.sync()
        if rewrite and not self._failed:
            await self._finish_rewrite()

    def close(self) -> None:
        """Close the file. The next count opens it again."""
        self._flush()
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None

    async def _finish_rewrite(self) -> None:
        try:
            await asyncio.to_thread(self._older_path.unlink, missing_ok=True)
        except OSError as error:
            self._report(error)
        else:
            self._rewritten_bytes = self._size_bytes
            self._problems.clear(Cause.STATE_FILE, self._path.name)

    def _report(self, error: OSError) -> None:
        if not self._failed:
            # Event sender.counts_not_kept: The file of the senders' counts cannot be written, so a restart may forget
            #   them.
            log.warning("sender.counts_not_kept", path=str(self._path), reason=error.strerror)
            text = f"{self._path} cannot be written, so a restart may forget what senders have sent: {error.strerror}"
            self._problems.show(Cause.STATE_FILE, self._path.name, text)
        self._failed = True
