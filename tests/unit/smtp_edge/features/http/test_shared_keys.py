"""The keys of a node's other workers count, and a request is refused while they cannot be checked."""

import asyncio
import os
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from smtp_edge.base.storage.errors import StoreError
from smtp_edge.config.workers import Worker
from smtp_edge.core.queue.entry import KnownRequest
from smtp_edge.core.queue.sql.writing.requests import build_token
from smtp_edge.features.http.shared_keys import KeysUnderWay, WorkerQueues
from tests.waiting import LIMIT_S

KEY = "a" * 32
OTHER_KEY = "b" * 32
TOKEN = build_token(KEY, "c" * 32)
RESERVE = """
import pathlib, sys
from smtp_edge.features.http.shared_keys import KeysUnderWay
under_way = KeysUnderWay(pathlib.Path(sys.argv[1]))
print(*map(under_way.reserve, sys.argv[2:]))
"""


def write_queue(data_dir: Path, *, finished_at: int | None = 1, written_at: float | None = None) -> Path:
    """Give the second worker a queue that has a request with `KEY`."""
    path = data_dir / "worker-2" / "queue" / "queue.db"
    path.parent.mkdir(parents=True)
    with closing(sqlite3.connect(path, autocommit=True)) as connection:
        connection.executescript("PRAGMA journal_mode = WAL; PRAGMA user_version = 1")
        connection.execute("CREATE TABLE entry (queue_id, accept_key, finished_at)")
        connection.execute("INSERT INTO entry VALUES ('Q2', ?, ?)", (f"{TOKEN} recipients", finished_at))
    if written_at is not None:
        os.utime(path, (written_at, written_at))
    return path


def open_queues(data_dir: Path, count: int = 2, *, requires_copy: bool = False) -> WorkerQueues:
    """Return the queues as the first worker sees them, whose own queue is empty."""
    return WorkerQueues(Worker(1, count), data_dir, lambda _: asyncio.sleep(0), lambda: requires_copy)


@pytest.mark.parametrize("count", [1, 2, 3])
async def test_the_key_of_another_worker_is_found_however_many_there_are_now(tmp_path: Path, count: int) -> None:
    write_queue(tmp_path)
    queues = open_queues(tmp_path, count)
    assert await asyncio.gather(queues.find(OTHER_KEY), queues.find(KEY)) == [None, KnownRequest(TOKEN, "Q2")]


@pytest.mark.parametrize(("count", "is_found"), [(1, False), (2, True)])
async def test_only_a_removed_workers_queue_is_left_alone_after_a_day(
    tmp_path: Path, count: int, is_found: bool
) -> None:
    write_queue(tmp_path, written_at=1)
    assert bool(await open_queues(tmp_path, count).find(KEY)) is is_found


async def test_an_unreadable_queue_does_not_count_as_empty(tmp_path: Path) -> None:
    await asyncio.to_thread(write_queue(tmp_path).write_bytes, b"damaged" * 1000)
    with pytest.raises(StoreError, match="worker-2/queue cannot be read"):
        await open_queues(tmp_path).find(OTHER_KEY)


@pytest.mark.parametrize(("finished_at", "may_lack_copy"), [(None, True), (1, False)])
async def test_a_required_copy_is_in_doubt_until_the_message_has_left(
    tmp_path: Path, finished_at: int | None, may_lack_copy: bool
) -> None:
    write_queue(tmp_path, finished_at=finished_at)
    assert await open_queues(tmp_path, requires_copy=True).find(KEY) == KnownRequest(TOKEN, "Q2", may_lack_copy)


@pytest.mark.slow
def test_another_process_cannot_reserve_a_key_until_it_is_released(tmp_path: Path) -> None:
    under_way = KeysUnderWay(tmp_path / "locks")
    assert [under_way.reserve(key) for key in (KEY, OTHER_KEY, KEY)] == [True, True, False]
    under_way.release(OTHER_KEY)
    command = [sys.executable, "-c", RESERVE, tmp_path / "locks", KEY, OTHER_KEY]
    assert subprocess.check_output(command, text=True, timeout=LIMIT_S) == "False True\n"


def test_a_key_that_cannot_be_locked_is_not_reserved(tmp_path: Path) -> None:
    with pytest.raises(StoreError, match="cannot be locked"):
        KeysUnderWay(tmp_path / "missing" / "locks").reserve(KEY)
