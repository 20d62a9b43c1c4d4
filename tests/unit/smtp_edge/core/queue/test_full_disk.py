"""A real full disk: refused, nothing lost, and back to work when there is space again. Needs the right to mount."""

import asyncio
import contextlib
import errno
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from smtp_edge.base.storage.errors import StoreFaultKind, StoreFull
from smtp_edge.base.storage.spool import Spool, SpoolWriter
from smtp_edge.config.settings import NodeSettings, Settings
from smtp_edge.core.queue.entry import Claim
from smtp_edge.core.queue.folder.layout import LOCK
from smtp_edge.core.queue.sqlite import writer as writer_module
from smtp_edge.core.queue.sqlite.store import SQLiteStore
from smtp_edge.daemon.waiting import wait_for_start
from smtp_edge.envelope import MailData
from tests.unit.smtp_edge.core.queue.builders import AT, HEADER, build_end, build_new
from tests.unit.smtp_edge.core.queue.sqlite.stores import build_store, eventually_put
from tests.waiting import until

pytestmark = pytest.mark.slow

SIZE_BYTES = 3 * 1024 * 1024
BODY = HEADER + b"x" * 50_000 + b"\r\n"


@pytest.fixture
def small_disk(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Path]:
    path = tmp_path / "disk"
    path.mkdir()
    command = ["mount", "-t", "tmpfs", "-o", f"size={getattr(request, 'param', SIZE_BYTES)}", "tmpfs", str(path)]
    try:
        mounted = subprocess.run(command, capture_output=True, text=True).returncode == 0
    except FileNotFoundError:
        mounted = False
    if not mounted:
        pytest.skip("needs the right to mount a small tmpfs")
    yield path
    subprocess.run(["umount", "-l", str(path)], check=True)


async def fill(store: SQLiteStore, accepted: list[Claim]) -> None:
    for _ in range(100):
        new = build_new(data=MailData(len(BODY), BODY, header=HEADER))
        accepted += (await store.put(new)).claims


def write_much(writer: SpoolWriter) -> None:
    for _ in range(100):
        writer.write(b"x" * 100_000)


def fill_disk(ballast: Path) -> None:
    with contextlib.suppress(OSError), ballast.open("wb", buffering=0) as file:
        while True:
            file.write(b"x" * 4096)


def list_files(directory: Path) -> list[Path]:
    return [path for path in directory.rglob("*") if path.is_file()]


async def test_full_disk_refuses_and_recovers(small_disk: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer_module, "TRIAL_S", 0.01)
    ballast = small_disk / "ballast"
    ballast.write_bytes(b"x" * (SIZE_BYTES // 2))
    store = build_store(small_disk / "queue")
    await store.open()
    accepted: list[Claim] = []
    recover = writer_module.SQLiteWriter.recover
    monkeypatch.setattr(writer_module.SQLiteWriter, "recover", lambda _: None)  # emptying the log would make room
    with pytest.raises(StoreFull):
        await fill(store, accepted)
    assert accepted
    assert store.backlog_counts() == {"default": len(accepted)}
    await store.settle([build_end(accepted[0])])  # from the reserve
    assert store.trouble is not None
    assert store.trouble.kind is StoreFaultKind.FULL
    with pytest.raises(StoreFull):
        await store.put(build_new())
    ballast.unlink()
    monkeypatch.setattr(writer_module.SQLiteWriter, "recover", recover)
    await eventually_put(store)
    assert (small_disk / "queue" / "reserve").exists()
    await store.close()
    store = build_store(small_disk / "queue")
    await store.open()
    claims = await store.claim(200, AT)
    assert len(claims) == len(accepted)  # one settled, one added
    assert {claim.entry.data.inline for claim in claims} == {BODY, HEADER + b"body\r\n"}
    await store.close()


async def test_full_disk_refuses_spooled_mail_and_leaves_nothing(small_disk: Path) -> None:
    spool = Spool(small_disk / "queue")
    writer = spool.begin()
    with pytest.raises(StoreFull):
        write_much(writer)
    await writer.abort()
    assert list_files(small_disk / "queue") == []
    again = spool.begin()
    again.write(BODY)
    data = await again.commit(HEADER)
    assert data.path is not None
    assert data.path.read_bytes() == BODY


async def test_spool_commit_on_a_full_disk_leaves_nothing(small_disk: Path) -> None:
    writer = Spool(small_disk / "queue").begin()
    writer.write(b"x" * 20_000)  # still in the buffer: only the commit meets the disk
    fill_disk(small_disk / "ballast")
    with pytest.raises(StoreFull):
        await writer.commit(HEADER)
    assert list_files(small_disk / "queue") == []


async def test_a_queue_opens_on_a_full_disk_and_records_what_leaves(
    small_disk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer_module, "TRIAL_S", 0.01)
    monkeypatch.setattr(writer_module, "SHARE", 8)
    store = build_store(small_disk / "queue")
    await store.open()
    await store.put(build_new())
    await store.close()
    fill_disk(small_disk / "ballast")
    store = build_store(small_disk / "queue")
    await store.open()
    (claim,) = await store.claim(1, AT)
    await store.settle([build_end(claim)])
    with pytest.raises(StoreFull):
        await store.put(build_new())
    (small_disk / "ballast").unlink()
    await eventually_put(store)
    assert (small_disk / "queue" / writer_module.RESERVE).exists()
    await store.close()


async def test_a_start_waits_for_space_if_even_the_reserve_is_gone(small_disk: Path) -> None:
    store = build_store(small_disk / "queue")
    await store.open()
    await store.close()
    for name in (writer_module.RESERVE, LOCK):
        (small_disk / "queue" / name).unlink()
    fill_disk(small_disk / "ballast")
    shown = []

    async def show(reason: str) -> None:
        shown.append(reason)
        (small_disk / "ballast").unlink()

    store = build_store(small_disk / "queue")
    assert await wait_for_start(
        Settings(node=NodeSettings(name="relay", data_dir=small_disk)), store, asyncio.Event(), show
    )
    assert shown == ["waiting: no space left for the queue's database"]
    await store.close()


@pytest.mark.parametrize("small_disk", [32 * 1024 * 1024], indirect=True)
@pytest.mark.parametrize(("size_bytes", "count"), [(4000, 300), (200_000, 3), (200_000, 40)])
async def test_a_backlog_leaves_although_the_log_holds_more_than_the_reserve(
    small_disk: Path, size_bytes: int, count: int
) -> None:
    body = HEADER + b"x" * size_bytes + b"\r\n"
    store = build_store(small_disk / "queue")
    await store.open()
    stored = await asyncio.gather(
        *(store.put(build_new(data=MailData(len(body), body, header=HEADER))) for _ in range(count))
    )
    fill_disk(small_disk / "ballast")
    for each in stored:
        await store.settle([build_end(claim) for claim in each.claims])
    assert not any(store.backlog_counts().values())
    await store.close()


async def test_an_idle_queue_keeps_its_reserve_while_the_disk_is_full(
    small_disk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tests_count = 0

    def find_no_space(_directory: Path) -> None:
        nonlocal tests_count
        tests_count += 1
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(writer_module, "TRIAL_S", 0.01)
    monkeypatch.setattr("smtp_edge.core.queue.sqlite.store.try_disk", find_no_space)
    store = build_store(small_disk / "queue")
    await store.open()
    try:
        with (small_disk / "queue" / writer_module.RESERVE).open("rb") as reserve:
            fill_disk(small_disk / "ballast")
            with pytest.raises(StoreFull):
                await store._commit(writer_module.Probe())
            await until(lambda: tests_count >= 2)
            assert os.fstat(reserve.fileno()).st_nlink == 1
    finally:
        await store.close()
