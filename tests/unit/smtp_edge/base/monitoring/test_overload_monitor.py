"""The shell around it: what it measures, refuses and tells."""

import os
import threading
from pathlib import Path

import pytest

from smtp_edge.base.monitoring import overload_monitor as room_module
from smtp_edge.base.monitoring.overload import Overload
from smtp_edge.base.monitoring.overload_monitor import OverloadMonitor, read_memory, read_memory_limit
from smtp_edge.config.settings import QueueSettings
from smtp_edge.node.world import World
from smtp_edge.reply import NO_SPACE


class Surroundings:
    def __init__(self) -> None:
        self.entries, self.trouble, self.refusing, self.now = 0, "", True, 0.0
        self.told: list[Overload] = []

    def build(self, folder: Path, **settings: int) -> OverloadMonitor:
        return OverloadMonitor(
            QueueSettings(**settings),
            lambda: World().read_machine(folder),
            entries=lambda: self.entries,
            trouble=lambda: self.trouble,
            refusing=lambda: self.refusing,
            on_change=self.told.append,
            now=lambda: self.now,
        )


async def test_mail_is_admitted_while_no_limit_is_reached(tmp_path: Path) -> None:
    room = Surroundings().build(tmp_path)
    await room.measure()
    assert room.readings.free_bytes > 0
    assert room.readings.memory_bytes > 10 * 2**20
    assert room.refuse(1000) is None
    assert room.refuse(2**60) == NO_SPACE


async def test_a_database_that_is_away_is_reported_and_refuses_nothing(tmp_path: Path) -> None:
    around = Surroundings()
    room = around.build(tmp_path)
    around.trouble, around.refusing = "away", False
    await room.measure()
    assert room.refuse(1000) is None
    assert (room.readings.trouble, room.pressure.overloaded, len(around.told)) == ("away", False, 1)
    around.refusing = True
    await room.measure()
    assert room.refuse(1000) == NO_SPACE


async def test_a_full_queue_refuses_mail_and_reports_overload_once(tmp_path: Path) -> None:
    around = Surroundings()
    room = around.build(tmp_path, entries_max=10)
    around.entries = 10
    await room.measure()
    await room.measure()
    assert room.refuse(0) == NO_SPACE
    assert around.told == [Overload(0, True, "10 undelivered messages")]
    around.entries, around.now = 0, 100.0
    await room.measure()
    around.now = 110.0
    await room.measure()
    assert room.refuse(0) is None
    assert around.told[1:] == [Overload()]


@pytest.mark.parametrize("name", ["queue/spool", "queue/spool/incoming"])
async def test_a_spool_that_cannot_be_written_is_trouble_until_it_can(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    (tmp_path / "queue/spool/incoming").mkdir(parents=True)
    room = Surroundings().build(tmp_path)
    with monkeypatch.context() as patch:  # a mode would not do, because tests may run as root
        patch.setattr(os, "access", lambda path, _mode: path != tmp_path / name)
        await room.measure()
    assert room.readings.trouble == f"node.data_dir: {tmp_path / name} cannot be written"
    assert room.refuse(1000) == NO_SPACE
    await room.measure()
    assert room.readings.trouble == ""


async def test_a_store_in_trouble_refuses(tmp_path: Path) -> None:
    around = Surroundings()
    room = around.build(tmp_path)
    around.trouble = "the queue's disk fails"
    await room.measure()
    assert room.refuse(0) == NO_SPACE
    assert around.told[0].reason == "the queue's disk fails"


async def test_memory_beyond_its_bound_refuses(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(room_module, "read_memory", lambda: 300 * 2**20)
    room = Surroundings().build(tmp_path, memory_bytes_max=256 * 2**20)
    await room.measure()
    assert room.pressure == Overload(0, True, "300.0 MiB of memory in use")


async def test_a_disk_that_cannot_be_asked_is_in_trouble(tmp_path: Path) -> None:
    room = Surroundings().build(tmp_path / "gone")
    await room.measure()
    assert room.pressure.overloaded
    assert room.pressure.reason == "node.data_dir: No such file or directory"


async def test_a_measurement_that_hangs_is_trouble(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    around = Surroundings()
    room = around.build(tmp_path)
    await room.measure()
    answers = threading.Event()
    monkeypatch.setattr(room_module, "read_memory", lambda: answers.wait(60))
    monkeypatch.setattr(room_module, "SAMPLE_S", 0)
    troubles = []
    for _ in range(11):
        around.now += 1
        await room.measure()
        troubles.append(room.readings.trouble)
    answers.set()
    monkeypatch.setattr(room_module, "SAMPLE_S", 60)
    await room.measure()
    assert [*troubles, room.readings.trouble] == [*[""] * 10, "node.data_dir: its disk hangs", ""]


def test_the_kernel_says_what_there_is_and_what_is_used() -> None:
    assert 0 < read_memory() < read_memory_limit()


@pytest.mark.parametrize(("inodes", "free_blocks", "shown"), [(1000, 10**6, 0), (0, 10**6, None), (1000, 0, None)])
async def test_inodes_count_if_they_are_limited_and_the_disk_has_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, inodes: int, free_blocks: int, shown: int | None
) -> None:
    disk = os.statvfs_result((4096, 4096, 10**6, free_blocks, free_blocks, inodes, 0, 0, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda _: disk)
    room = Surroundings().build(tmp_path)
    await room.measure()
    assert room.readings.free_inodes == shown
