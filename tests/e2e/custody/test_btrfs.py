"""On Btrfs, the files that a node maps into memory are overwritten in place, so that a full disk causes no SIGBUS."""

import contextlib
import os
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from smtp_edge.base.runtime.breadcrumbs import MARKS_FILE, Breadcrumbs
from smtp_edge.base.runtime.mapped_files import prepare_wal_index
from smtp_edge.config.settings import QueueSettings
from smtp_edge.core.queue.entry import utc_now
from smtp_edge.core.queue.sqlite.store import SQLiteStore

CRASH = """
import os, sqlite3, sys
connection = sqlite3.connect(sys.argv[1], isolation_level=None)
connection.executescript("PRAGMA journal_mode = WAL; CREATE TABLE kept (word); INSERT INTO kept VALUES ('whole')")
print(flush=True)
sys.stdin.read()
os._exit(0)
"""


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    if os.geteuid() != 0 or not all(map(shutil.which, ("mkfs.btrfs", "lsattr"))):
        pytest.skip("needs root, mkfs.btrfs and lsattr")
    image = tmp_path / "image"
    folder = tmp_path / "disk"
    folder.mkdir()
    image.touch()
    os.truncate(image, 200 * 2**20)
    subprocess.run(["mkfs.btrfs", "--quiet", image], check=True, capture_output=True)
    if subprocess.run(["mount", "-o", "loop", image, folder], check=False, capture_output=True).returncode:
        pytest.skip("needs a kernel with Btrfs and loop devices")
    yield folder
    subprocess.run(["umount", "--lazy", folder], check=True)


def list_in_place(folder: Path) -> set[str]:
    lines = subprocess.run(["lsattr", folder], check=True, capture_output=True, text=True).stdout.splitlines()
    return {Path(path).name for flags, path in map(str.split, lines) if "C" in flags}


async def test_only_the_mapped_files_lose_their_checksums(disk: Path) -> None:
    store = SQLiteStore(disk / "queue", QueueSettings(), incarnation="one", clock=utc_now)
    await store.open()
    in_place = list_in_place(disk / "queue")
    await store.close()
    Breadcrumbs(disk)
    assert (in_place, list_in_place(disk)) == ({"queue.db-shm"}, {MARKS_FILE})


def test_an_existing_index_is_changed_only_when_nobody_uses_it(disk: Path) -> None:
    database = disk / "old.db"
    with subprocess.Popen(
        [sys.executable, "-c", CRASH, database], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as old:
        old.stdout.readline()
        prepare_wal_index(database)
        assert list_in_place(disk) == set()
    prepare_wal_index(database)
    assert list_in_place(disk) == {"old.db-shm"}
    with contextlib.closing(sqlite3.connect(database)) as connection:
        assert connection.execute("SELECT word FROM kept").fetchall() == [("whole",)]
        prepare_wal_index(database)
        assert (disk / "old.db-shm").stat().st_size
