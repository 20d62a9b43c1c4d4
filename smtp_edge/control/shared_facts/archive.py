"""Keeps a copy of the journal in the queue's shared database, so that it survives the loss of all data folders."""

import asyncio
import contextlib
import math
from collections.abc import Callable

from smtp_edge.base.storage.errors import StoreError
from smtp_edge.control.shared_facts.catch_up import CatchUp
from smtp_edge.control.shared_facts.journal import PAGE_COUNT, Fact, Journal, JournalError, Page
from smtp_edge.core.queue.fact_table import FactRow, FactTable

SOURCE = "database"
"""The name of the database among the sources of a journal."""
LOOK_S = 5.0
"""The longest time between two looks at the database, and the pause after a failure."""
PAUSE_S = 0.1
"""The shortest time between two looks, so that facts are written in batches."""
PREPARE_S = 60.0
"""The time between two deletions of old facts."""
LOAD_WAIT_S = 10.0
"""How long a starting node waits for the database."""
SAVE_WAIT_S = 3.0
"""How long an operator's command, or the end of the node, waits for the database."""
ADVICE = "# If a privilege is missing, let an administrator run what `smtpmesh queue schema` prints."


class Archive:
    """Copies facts between a journal and a table, in both directions. `wall` returns the Unix time.

    `report` is called with the reason after each failure, and with an empty string after each success.
    """

    def __init__(
        self, table: FactTable, journal: Journal, wall: Callable[[], float], report: Callable[[str], None]
    ) -> None:
        self._table = table
        self._journal = journal
        self._wall = wall
        self._report = report
        self._prepared_s = -math.inf
        self._saving = asyncio.Lock()

    async def run(self, catch_up: CatchUp) -> None:
        """Keep the journal and the table alike, until cancelled."""
        is_starting = True
        while True:
            try:
                await self._prepare()
                while (await self._journal.copy_page(SOURCE, self._fetch)).has_more_entries:
                    if is_starting:
                        catch_up.expect(SOURCE)
                if is_starting:
                    catch_up.finish(SOURCE)
                is_starting = False
                position = await self._save()
                self._report("")
                await asyncio.sleep(PAUSE_S)
                await self._journal.read_after(position, LOOK_S)
            except (StoreError, JournalError) as error:
                catch_up.give_up(SOURCE)
                self._report(str(error))
                await asyncio.sleep(LOOK_S)

    async def load_now(self) -> None:
        """Wait briefly until the journal has all facts of the table. `run` reports a failure, and tries again."""
        with contextlib.suppress(StoreError, JournalError, TimeoutError):
            async with asyncio.timeout(LOAD_WAIT_S):
                await self._prepare()
                page = Page([], 0, has_more_entries=True)
                while page.has_more_entries:
                    page = await self._journal.copy_page(SOURCE, self._fetch)

    async def save_now(self) -> None:
        """Wait briefly until the table has all facts of the journal. `run` reports a failure, and tries again."""
        with contextlib.suppress(StoreError, JournalError, TimeoutError):
            async with asyncio.timeout(SAVE_WAIT_S):
                await self._prepare()
                await self._save()

    async def _prepare(self) -> None:
        if abs(self._wall() - self._prepared_s) >= PREPARE_S:
            await self._table.prepare(self._wall())
            self._prepared_s = self._wall()

    async def _fetch(self, after: int) -> Page:
        rows, position = await self._table.read(after, PAGE_COUNT)
        facts = [Fact(row.kind, row.key, row.version, row.expires_s, row.body) for row in rows]
        return Page(facts, position, len(rows) == PAGE_COUNT)

    async def _save(self) -> int:
        """Write the facts that the table has not had from this node, and return the journal's position."""
        async with self._saving:
            while True:
                before = await self._table.read_progress()
                page = await self._journal.read_after(before)
                if page.facts:
                    rows = [FactRow(*fact, self._journal.compute_kept_s(fact)) for fact in page.facts]
                    await self._table.write(rows, before, page.position, self._wall())
                if len(page.facts) < PAGE_COUNT:
                    return page.position
