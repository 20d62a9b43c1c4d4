"""The export file, which moves the undelivered mail of a queue to another node or to another kind of store.

Each line is a JSON object. The first names the format, then come the messages (see `transfer`), and the last has their
number, so that a truncated file is noticed.
"""

import asyncio
import contextlib
import json
import os
import random
from collections.abc import AsyncIterator, Iterator
from datetime import datetime
from pathlib import Path
from typing import IO, Any

from router.waiting import WaitReason
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.base.storage.spool import sync_directory
from smtp_edge.core.queue.entry import HistoryNote
from smtp_edge.core.queue.history_events import (
    HistoryEvent,
)
from smtp_edge.core.queue.queue_ids import RUN_BITS
from smtp_edge.core.queue.sql.store import STEP_COUNT_MAX, DatabaseStore
from smtp_edge.core.queue.sql.writing.adoption import count_adoptions, split_pages
from smtp_edge.core.queue.wait_text import GONE

HEAD_CHARACTERS_MAX = 1000
"""The most that is read of the first line, which in a wrong file may have no end."""
HEAD = {"format": "smtpmesh queue", "version": 1}
PAGE_COUNT = 50
"""The most messages that an export or import holds in memory at once."""


async def export_mail(store: DatabaseStore, path: Path, at: datetime) -> int:
    """Move all undelivered messages to a new file, and return their number. An error loses no message."""
    with _create(path) as file:
        written = [item async for item in _write(store, file)]
        file.flush()
        await asyncio.to_thread(os.fsync, file.fileno())
        await asyncio.to_thread(sync_directory, path.parent)
    note = HistoryNote(at, HistoryEvent.REMOVED, detail=f"{GONE[WaitReason.EXPORTED]}{path}")
    for start in range(0, len(written), STEP_COUNT_MAX):
        await store.give_up(dict(written[start : start + STEP_COUNT_MAX]), note, WaitReason.EXPORTED)
    return len(written)


@contextlib.contextmanager
def _create(path: Path) -> Iterator[IO[str]]:
    """Create a file that only this user can read, and remove it if the block raises an exception."""
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w", encoding="utf-8") as file:
        try:
            yield file
        except BaseException:
            path.unlink()
            raise


async def _write(store: DatabaseStore, file: IO[str]) -> AsyncIterator[tuple[str, int]]:
    """Write all undelivered messages to an export file.

    Yield the queue id of each, and the count of takeovers and imports that it will have once it is imported.
    """
    count = 0
    after = ""
    print(json.dumps(HEAD), file=file)
    while messages := await store.read_messages(after, PAGE_COUNT):
        for message in messages:
            print(json.dumps(message), file=file)
            after = message["entry"]["queue_id"]
            count += 1
            yield after, count_adoptions(message) + 1
    print(json.dumps({"messages": count}), file=file)


async def import_mail(store: DatabaseStore, path: Path, at: datetime) -> tuple[int, int]:
    """Add the messages of an export file. Return how many were new, and how many the queue had already.

    Raises StoreError if the file is not a complete export. The import may be repeated after an error.
    """
    count = sum(1 for _ in _read(path))
    if store.runs is not None:
        await store.runs.begin(random.getrandbits(RUN_BITS))  # from now on the queue has mail that no memo knows
    note = HistoryNote(at, HistoryEvent.MOVED, detail=f"imported from {path}")
    added = 0
    for page in split_pages(_read(path), PAGE_COUNT):
        # Mail that was taken over from this queue has moved on since, so it replaces what is still here.
        await store.give_up({message["entry"]["queue_id"]: count_adoptions(message) for message in page}, note)
        added += sum(await asyncio.gather(*(store.add_message(message, note) for message in page)))
    return added, count - added


def _read(path: Path) -> Iterator[dict[str, Any]]:
    """Yield the messages of an export file. Raises StoreError if the file is incomplete."""
    try:
        with path.open(encoding="utf-8-sig") as file:
            head = file.readline(HEAD_CHARACTERS_MAX)
            if not head.startswith("{") or json.loads(head) != HEAD:
                raise StoreError(f"{path} is no file of `smtpmesh queue export` that this release can read")
            for count, line in enumerate(file):
                message = json.loads(line)
                if message == {"messages": count}:
                    return
                yield message
    except ValueError:
        pass
    raise StoreError(f"{path} is not whole: the export did not end, or the file was cut off")
