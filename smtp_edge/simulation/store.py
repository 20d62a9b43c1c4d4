"""The queue of a simulated relay: the real one's changes and queries, on SQLite in memory, without threads or disk.

It survives what a disk survives: `crash` and then `open` is a kill -9 and a restart. Nothing survives the process.
"""

from __future__ import annotations

import asyncio
import sqlite3
import sys
import weakref
from collections.abc import Callable, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any, TypeVar

from msgspec.structs import replace

from smtp_edge.config.settings import QueueSettings
from smtp_edge.queue.disk_faults import translate
from smtp_edge.queue.entry import Claim, DeliveryState
from smtp_edge.queue.errors import StoreError, StoreFault
from smtp_edge.queue.sql import claim as sql_claim
from smtp_edge.queue.sql import read as sql_read
from smtp_edge.queue.sql.changes import Change
from smtp_edge.queue.sql.connection import Connection
from smtp_edge.queue.sql.group_commit import GroupCommitWriter, Job, JobResult
from smtp_edge.queue.sql.peer_offers import PeerOffers
from smtp_edge.queue.sql.rows import SCHEMA
from smtp_edge.queue.sql.store import DatabaseStore
from smtp_edge.queue.sql.totals import Totals, TotalsChanges

T = TypeVar("T")
NOWHERE = Path("/nonexistent")
UNFINISHED = (DeliveryState.QUEUED, DeliveryState.CLAIMED, DeliveryState.DEFERRED, DeliveryState.HELD)


class MemoryStore(DatabaseStore):
    """A queue in memory. All mail data is inline, whatever its size."""

    def __init__(self, settings: QueueSettings, *, name: str, clock: Callable[[], datetime]) -> None:
        inline = replace(settings, inline_bytes_max=sys.maxsize)
        super().__init__(NOWHERE, inline, incarnation=name, clock=clock, offers=PeerOffers())
        self._name, self._lives = name, 0
        self._connection = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
        weakref.finalize(self, self._connection.close)
        for statement in SCHEMA.split(";"):
            self._connection.execute(statement)

    async def open(self) -> None:
        if self._writer is not None:
            raise StoreError(f"the queue of {self._name} is open already")
        self._lives += 1
        self._incarnation = f"{self._name}-{self._lives}"
        sql_claim.void_claims(self._connection, self._clock(), self._offers.read())
        self._offers.restart()
        self._totals = Totals()
        self._totals.begin(sql_read.count_everything(self._connection))
        self._writer = InlineWriter(self._connection, self._totals)

    async def close(self) -> None:
        self.crash()

    def crash(self) -> None:
        """End its process; the rows stay."""
        self._writer = None

    def unfinished(self) -> list[Claim]:
        """Every delivery that is not final, also of a dead relay."""
        return sql_read.list_deliveries(self._connection, UNFINISHED, "", 2**31, NOWHERE.joinpath)

    async def _ask(self, query: Callable[[Connection], T]) -> T:
        if self._writer is None:
            raise StoreError("the queue is not open")
        try:
            return query(self._connection)
        except sqlite3.Error as error:
            raise translate(error) from error


class InlineWriter(GroupCommitWriter):
    """Commits each change at once, without a thread."""

    def __init__(self, connection: sqlite3.Connection, totals: Totals) -> None:
        self._connection, self._totals = connection, totals
        self.commits = 0
        self.fault: StoreFault | None = None

    async def submit(self, change: Change[T]) -> T:
        """One transaction. StoreError if it failed; then nothing was changed."""
        await asyncio.sleep(0)  # others run meanwhile, as during a commit
        totals = TotalsChanges()
        self._connection.execute("BEGIN")
        try:
            result = change.apply(self._connection, totals)
        except (sqlite3.Error, StoreError) as error:
            self._connection.execute("ROLLBACK")
            raise translate(error) from error
        self._connection.execute("COMMIT")
        self._totals.apply([totals])
        self.commits += 1
        return result

    def commit(self, batch: Sequence[Job[Any]]) -> list[JobResult]:
        raise NotImplementedError("it has no thread")

    def close(self) -> None:
        """Nothing to close."""
