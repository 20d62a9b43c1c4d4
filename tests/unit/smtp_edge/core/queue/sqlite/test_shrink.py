"""The queue's file gives its unused pages back."""

import asyncio
import contextlib
import sqlite3
from collections.abc import Iterator
from pathlib import Path

import pytest

from smtp_edge.core.queue.sqlite import shrink
from smtp_edge.core.queue.sqlite.checkpoint import CheckpointLock, WriteAheadLog
from smtp_edge.core.queue.sqlite.shrink import Shrinker
from smtp_edge.envelope import MailData
from tests.unit.smtp_edge.core.queue.builders import AT, HEADER, build_end, build_new
from tests.unit.smtp_edge.core.queue.sqlite.stores import build_store

BODY = HEADER + b"x" * 50_000 + b"\r\n"
MIB = 1024 * 1024


@pytest.fixture(autouse=True)
def small_files(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"SPARE_PAGES": 50, "STEP_PAGES": 100, "LOOK_S": 0.02, "STEP_S": 0.001}.items():
        monkeypatch.setattr(shrink, name, value)


def measure(folder: Path) -> int:
    return sum(path.stat().st_size for path in folder.glob("queue.db*"))


@pytest.mark.slow
@pytest.mark.parametrize("is_of_earlier_release", [False, True])
async def test_the_file_and_its_log_shrink_after_a_backlog(tmp_path: Path, is_of_earlier_release: bool) -> None:
    await (store := build_store(tmp_path)).open()
    await store.close()
    with contextlib.closing(sqlite3.connect(tmp_path / "queue.db")) as connection:
        assert connection.execute("PRAGMA auto_vacuum").fetchone() == (2,)
        connection.executescript("PRAGMA auto_vacuum = NONE; VACUUM" * is_of_earlier_release)
    await (store := build_store(tmp_path)).open()
    try:
        data = MailData(len(BODY), BODY, header=HEADER)
        backlog = await asyncio.gather(*(store.put(build_new(data=data)) for _ in range(100)))
        await store.put(build_new(data=data), claim=False)
        assert measure(tmp_path) > 5 * MIB
        await store.settle([build_end(stored.claims[0]) for stored in backlog])
        for _ in range(20_000):  # each commit lets the writer look at the file, as the pruning of a node does
            if measure(tmp_path) < MIB:
                break
            await store.prune(AT)
        assert measure(tmp_path) < MIB
        assert [claim.entry.data for claim in await store.claim(5, AT)] == [data]
    finally:
        await store.close()
    with contextlib.closing(sqlite3.connect(tmp_path / "queue.db")) as connection:
        assert connection.execute("SELECT * FROM pragma_integrity_check, pragma_auto_vacuum").fetchall() == [("ok", 2)]


@pytest.fixture
def old_file(tmp_path: Path) -> Iterator[sqlite3.Connection]:
    with contextlib.closing(sqlite3.connect(tmp_path / "queue.db", isolation_level=None)) as connection:
        connection.executescript("PRAGMA journal_mode = WAL; CREATE TABLE body (content)")
        connection.executemany("INSERT INTO body VALUES (zeroblob(?))", [(MIB,)] * 4)
        yield connection


def count_mib(connection: sqlite3.Connection) -> int:
    return int(
        connection.execute(
            f"SELECT page_count * page_size / {MIB} FROM pragma_page_count, pragma_page_size"
        ).fetchone()[0]
    )


def test_a_file_shrinks_only_when_no_more_is_being_freed(old_file: sqlite3.Connection, tmp_path: Path) -> None:
    shrinker, sizes = Shrinker(old_file, WriteAheadLog(old_file, CheckpointLock()), tmp_path), []
    for now, rowid in enumerate((1, 2, 3, 0)):
        old_file.execute("DELETE FROM body WHERE rowid = ?", (rowid,))
        shrinker.step(now)
        sizes.append((count_mib(old_file), shrinker.wait_s))
    shrinker.step(5)
    assert (sizes, shrinker.wait_s) == ([(4, 0.02), (4, 0.02), (4, 0.02), (1, 0.001)], None)


def test_an_old_file_with_much_mail_is_not_rewritten(
    old_file: sqlite3.Connection, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shrink, "REWRITE_PAGES_MAX", 100)
    shrinker = Shrinker(old_file, WriteAheadLog(old_file, CheckpointLock()), tmp_path)
    old_file.execute("DELETE FROM body WHERE rowid > 1")
    shrinker.step(0)
    shrinker.step(1)
    assert (count_mib(old_file), shrinker.wait_s) == (4, None)


def test_a_failed_step_is_repeated_only_after_an_hour(old_file: sqlite3.Connection, tmp_path: Path) -> None:
    shrinker = Shrinker(old_file, WriteAheadLog(old_file, CheckpointLock()), tmp_path)
    old_file.executescript("DELETE FROM body; PRAGMA query_only = ON")
    shrinker.step(0)
    with pytest.raises(sqlite3.OperationalError):
        shrinker.step(1)
    old_file.execute("PRAGMA query_only = OFF")
    shrinker.step(3600)
    assert count_mib(old_file) == 4
    shrinker.step(3601)
    assert count_mib(old_file) == 0
