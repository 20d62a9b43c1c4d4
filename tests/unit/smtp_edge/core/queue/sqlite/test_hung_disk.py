"""A disk that hangs becomes a fault of the queue, and one that is slow does not."""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

from smtp_edge.base.storage.errors import StoreError
from smtp_edge.base.storage.spool import make_durable
from smtp_edge.core.queue.folder.layout import DATABASE
from smtp_edge.core.queue.sqlite import store as sqlite_module
from smtp_edge.core.queue.sqlite.store import HANG, SQLiteStore
from smtp_edge.core.queue.sqlite.writer import SQLiteWriter
from tests.unit.smtp_edge.core.queue.builders import build_new
from tests.unit.smtp_edge.core.queue.sqlite.stores import open_local, spooled


class Disk:
    """Holds each commit and each sync of a spool file until the test lets it end."""

    def __init__(self, store: SQLiteStore) -> None:
        self.store = store
        self.now = 0.0
        self.begun = asyncio.Semaphore(0)
        self.may_end = threading.Semaphore(0)

    def hold(self, function: Callable[..., Any]) -> Callable[..., Any]:
        loop = asyncio.get_running_loop()

        def held(*arguments: Any) -> Any:
            loop.call_soon_threadsafe(self.begun.release)
            self.may_end.acquire()
            return function(*arguments)

        return held

    async def pass_time(self, seconds: int) -> tuple[bool, bool]:
        """Return whether the store is stalled after this time, and whether it hangs."""
        for _ in range(seconds):
            await asyncio.sleep(0)
            self.now += 1
            self.store.check_progress(self.now)
        return self.store.is_stalled, self.store.trouble == HANG


@pytest.fixture
async def disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Disk]:
    disk = Disk(await open_local(tmp_path))
    monkeypatch.setattr(SQLiteWriter, "commit", disk.hold(SQLiteWriter.commit))
    monkeypatch.setattr(sqlite_module, "make_durable", disk.hold(make_durable))
    yield disk
    disk.may_end.release(100)
    await disk.store.close()


async def test_a_hang_refuses_all_new_mail_that_is_not_being_written(disk: Disk) -> None:
    first = asyncio.create_task(disk.store.put(build_new("first")))
    await disk.begun.acquire()
    behind = asyncio.create_task(disk.store.put(build_new("behind")))
    assert await disk.pass_time(3) == (True, False)
    assert await disk.pass_time(8) == (True, True)
    for refused in (behind, disk.store.put(build_new("late"))):
        with pytest.raises(StoreError, match="disk hangs"):
            await refused
    disk.may_end.release(100)
    await first
    assert await disk.pass_time(1) == (False, False)
    await disk.store.put(build_new("after"))
    assert disk.store.backlog_counts() == {"first": 1, "after": 1}


async def test_a_disk_that_is_always_busy_and_slow_does_not_hang(disk: Disk) -> None:
    running = asyncio.create_task(disk.store.put(build_new()))
    for _ in range(4):
        await disk.begun.acquire()
        following = asyncio.create_task(disk.store.put(build_new()))
        assert await disk.pass_time(2) == (False, False)
        disk.may_end.release()
        await running
        running = following
    disk.may_end.release()
    await running


async def test_a_frozen_process_does_not_blame_its_disk(disk: Disk) -> None:
    put = asyncio.create_task(disk.store.put(build_new()))
    await disk.pass_time(1)
    disk.now += 600
    assert await disk.pass_time(1) == (False, False)
    disk.may_end.release(100)
    await put


async def test_an_idle_store_notices_a_hang(disk: Disk) -> None:
    assert await disk.pass_time(22) == (True, True)


async def test_a_probe_writes_to_the_disk_and_counts_as_no_change(disk: Disk, tmp_path: Path) -> None:
    log = tmp_path / f"{DATABASE}-wal"
    size_bytes = log.stat().st_size
    disk.may_end.release()
    await disk.store._probe()
    assert log.stat().st_size > size_bytes
    assert disk.store.commits_count == 0


async def test_the_sync_of_a_spool_file_can_hang(disk: Disk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sqlite_module, "PROBE_S", 1000)
    put = asyncio.create_task(disk.store.put(build_new(data=await spooled(tmp_path))))
    assert await disk.pass_time(20) == (False, False)
    assert await disk.pass_time(6) == (True, True)
    disk.may_end.release(100)
    await put
    assert await disk.pass_time(1) == (False, False)


async def test_queries_do_not_wait_for_a_checkpoint_that_hangs(disk: Disk, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sqlite_module, "HUNG_READ_S", 0)
    await disk.store.summary()
    await disk.pass_time(22)
    with disk.store._checkpoint_lock.alone(wait=True):
        assert await disk.store.find_restored() is None
        with pytest.raises(StoreError, match="disk hangs"):
            await disk.store.find_request("key")
