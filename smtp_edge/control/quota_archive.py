"""Keeps the counts of a node's quotas in the queue's shared database, so that they survive the loss of data folders."""

import asyncio
import contextlib
from collections.abc import Callable

from smtp_edge.base.monitoring.causes import Cause
from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.control.shared_facts.archive import ADVICE, LOAD_WAIT_S, LOOK_S, SAVE_WAIT_S
from smtp_edge.core.queue.fact_table import FactRow, FactTable

KIND = "quotas"
NODES_MAX = 1000
"""The most nodes whose counts are read."""
KEPT_S = 400 * 86400.0
"""How long the counts of a node stay after its last write. No quota has so long a period."""
PAUSE_S = 0.2
"""The shortest time between two writes."""


class QuotaArchive:
    """The row of the node with the queue `name`. Its body is the content of `quotas.json`."""

    def __init__(self, table: FactTable, name: str, wall: Callable[[], float], problems: Problems) -> None:
        self._table = table
        self._name = name
        self._wall = wall
        self._problems = problems
        self._version = 0.0
        self._is_prepared = False
        self._unwritten = ""
        self._has_unwritten = asyncio.Event()

    async def load(self) -> tuple[str, list[str]]:
        """Return the counts that this node has saved, or an empty string, and those that the others have saved."""
        try:
            async with asyncio.timeout(LOAD_WAIT_S):
                rows = await self._read()
        except (StoreError, TimeoutError) as error:
            self._report(error)
            return "", []
        own = rows.pop(self._name, "")
        return own, list(rows.values())

    def save_soon(self, content: str) -> None:
        """Have `run` write these counts."""
        self._unwritten = content
        self._has_unwritten.set()

    async def run(self) -> None:
        """Write the newest counts, until cancelled."""
        while True:
            await self._has_unwritten.wait()
            try:
                await self._write()
            except StoreError as error:
                self._report(error)
                await asyncio.sleep(LOOK_S)
            await asyncio.sleep(PAUSE_S)

    async def save_now(self) -> None:
        """Wait briefly until the database has the newest counts."""
        if self._has_unwritten.is_set():
            with contextlib.suppress(StoreError, TimeoutError):
                async with asyncio.timeout(SAVE_WAIT_S):
                    await self._write()

    async def _read(self) -> dict[str, str]:
        """Create the table if it is missing, and return the counts by the names of the queues."""
        await self._table.prepare(self._wall())
        rows, _ = await self._table.read(0, NODES_MAX)
        self._version = max([self._version, *(row.version for row in rows if row.key == self._name)])
        self._is_prepared = True
        return {row.key: row.body for row in rows}

    async def _write(self) -> None:
        if not self._is_prepared:
            await self._read()
        content = self._unwritten
        wall = self._wall()
        self._version = max(wall, self._version + 0.001)
        row = FactRow(KIND, self._name, self._version, wall + KEPT_S, content, wall + KEPT_S)
        await self._table.write([row], 0, 0, wall)
        self._problems.clear(Cause.ORDERS_UNSAVED, KIND)
        if content == self._unwritten:
            self._has_unwritten.clear()

    def _report(self, error: Exception) -> None:
        reason = str(error) or "it does not answer"
        text = f"the use of quotas is not saved in the database, and is lost with the data folders: {reason}"
        self._problems.show(Cause.ORDERS_UNSAVED, KIND, text, advice=ADVICE)
