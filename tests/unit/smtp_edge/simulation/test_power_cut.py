"""A simulated power cut leaves exactly what was synced."""

import os
import sqlite3
from collections.abc import Iterator
from contextlib import closing

import pytest

from gossip.durable_file import create_folder, remove_file, replace_file, sync_folder
from smtp_edge.base.storage.spool import sync
from smtp_edge.simulation.machine.disk import Disk
from smtp_edge.simulation.machine.syncs import Syncs


@pytest.fixture
def disk() -> Iterator[Disk]:
    with closing(Syncs()) as syncs, syncs.watching():
        yield Disk(syncs)


def cut_power(disk: Disk) -> dict[str, bytes]:
    disk.detach()
    disk.forget_unsynced()
    assert not disk.find_unsynced()
    return {str(path.relative_to(disk.folder)): path.read_bytes() for path in disk.folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize(
    ("syncs_file", "syncs_folder", "left"),
    [(False, False, {}), (True, False, {}), (False, True, {"new": b""}), (True, True, {"new": b"text"})],
)
def test_a_new_file_needs_its_own_sync_and_that_of_its_folder(disk, syncs_file, syncs_folder, left) -> None:
    (disk.folder / "new").write_bytes(b"text")
    if syncs_file:
        sync(disk.folder / "new")
    if syncs_folder:
        sync_folder(disk.folder)
    assert disk.find_unsynced() == (set() if syncs_file and syncs_folder else {"new"})
    assert cut_power(disk) == left


def test_data_appended_after_a_sync_is_lost(disk: Disk) -> None:
    replace_file(disk.folder / "log", b"one", mode=0o600)
    with (disk.folder / "log").open("ab") as file:
        file.write(b"two")
    assert cut_power(disk) == {"log": b"one"}


def test_a_folder_that_its_parent_has_not_synced_is_lost_with_its_files(disk: Disk) -> None:
    create_folder(disk.folder / "kept" / "deep")
    (disk.folder / "lost").mkdir()
    for folder in ("kept/deep", "lost"):
        replace_file(disk.folder / folder / "file", b"text", mode=0o600)
    assert cut_power(disk) == {"kept/deep/file": b"text"}


def test_unlinks_and_renames_are_undone_unless_the_folder_was_synced(disk: Disk) -> None:
    for name in ("removed", "unlinked", "renamed", "replaced"):
        replace_file(disk.folder / name, name.encode(), mode=0o600)
    remove_file(disk.folder / "removed")
    (disk.folder / "unlinked").unlink()
    os.replace(disk.folder / "renamed", disk.folder / "replaced")
    assert disk.find_unsynced() == {"unlinked", "renamed", "replaced"}
    assert cut_power(disk) == {"unlinked": b"unlinked", "renamed": b"renamed", "replaced": b"replaced"}


def test_a_kill_loses_nothing_and_syncs_nothing(disk: Disk) -> None:
    (disk.folder / "new").write_bytes(b"text")
    disk.detach()
    assert (disk.folder / "new").read_bytes() == b"text"
    assert cut_power(disk) == {}


@pytest.mark.parametrize(
    ("levels", "count"),
    [(["FULL", "EXTRA"], 2), (["FULL", "NORMAL", "NORMAL"], 1), (["OFF"], 0), (["NORMAL", "FULL"], 2)],
)
def test_a_database_keeps_its_commits_up_to_the_last_one_that_was_synced(disk, levels, count) -> None:
    with closing(sqlite3.connect(disk.folder / "db", isolation_level=None)) as connection:
        connection.executescript("PRAGMA journal_mode = WAL; CREATE TABLE mail (id)")
        for level in levels:
            for statement in (f"PRAGMA synchronous = {level}", "BEGIN", "INSERT INTO mail VALUES (1)", "COMMIT"):
                connection.execute(statement)
        assert disk.find_unsynced() == ({"db"} if count < len(levels) else set())
        cut_power(disk)
    with closing(sqlite3.connect(disk.folder / "db")) as connection:
        assert connection.execute("SELECT count(*) FROM mail").fetchone() == (count,)
