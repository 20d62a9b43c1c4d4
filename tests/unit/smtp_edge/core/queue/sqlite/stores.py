"""Builds SQLite stores, puts mail into them, and reads it back."""

import asyncio
import uuid
from dataclasses import replace
from pathlib import Path
from typing import Any

from smtp_edge.base.storage.errors import StoreError
from smtp_edge.base.storage.spool import Spool
from smtp_edge.config.settings import QueueSettings
from smtp_edge.core.queue.entry import QueuedDelivery, QueueEntry, Stored
from smtp_edge.core.queue.search.selection import Selection
from smtp_edge.core.queue.sql.store import DatabaseStore
from smtp_edge.core.queue.sqlite.store import SQLiteStore
from tests.unit.smtp_edge.core.queue.builders import AT, HEADER, build_new
from tests.unit.smtp_edge.core.queue.store_contract import HISTORY
from tests.waiting import LIMIT_S


def build_store(directory: Path, entries_max: int = 100_000) -> SQLiteStore:
    return SQLiteStore(
        directory,
        QueueSettings(history_s=HISTORY.total_seconds(), entries_max=entries_max, cut_through=False),
        incarnation=uuid.uuid4().hex,
        clock=lambda: AT,
    )


async def spooled(directory: Path, size_bytes: int = 300_000) -> Any:
    writer = Spool(directory).begin()
    writer.write(HEADER)
    writer.write(b"x" * (size_bytes - len(HEADER) - 2))
    writer.write(b"\r\n")
    return await writer.commit(HEADER)


async def eventually_put(store: SQLiteStore) -> Stored:
    """Store a message, and retry after each error as a client would."""
    async with asyncio.timeout(LIMIT_S):
        while True:
            try:
                return await store.put(build_new())
            except StoreError:
                await asyncio.sleep(0.01)


async def open_local(folder: Path) -> SQLiteStore:
    store: SQLiteStore = build_store(folder)
    await store.open()
    return store


async def read_all(store: DatabaseStore) -> list[tuple[QueueEntry, QueuedDelivery, bytes | None]]:
    """Return each delivery with its entry and its mail data, but without the place where the data is stored."""
    found = []
    for claim in (await store.find(Selection(), 100, with_data=True)).found:
        data = claim.entry.data
        content = data.path.read_bytes() if data.path is not None else data.inline
        found.append((replace(claim.entry, data=replace(data, inline=None, path=None)), claim.delivery, content))
    return found
