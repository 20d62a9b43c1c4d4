"""Measures free disk space, queue length and memory use twice a second, and refuses mail when they run out.

The rules are in the module `overload`. Memory is measured only on Linux.
"""

import asyncio
import errno
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import structlog

from smtp_edge.base.monitoring.overload import (
    DISK_EASE,
    NO_OVERLOAD,
    NOTHING_READ,
    Overload,
    OverloadGauge,
    OverloadLimits,
    Readings,
)
from smtp_edge.base.monitoring.stall import HUNG_S, Stall
from smtp_edge.config.settings import QueueSettings
from smtp_edge.reply import NO_SPACE, Reply

log = structlog.get_logger()

SAMPLE_S = 0.5
MEMORY_SHARE = 0.9
"""Share of the memory of the machine or the control group that is allowed if queue.memory_bytes_max is 0."""
_STATM = Path("/proc/self/statm")
_MEMINFO = Path("/proc/meminfo")
_GROUP_LIMITS = (Path("/sys/fs/cgroup/memory.max"), Path("/sys/fs/cgroup/memory/memory.limit_in_bytes"))


class Resources(NamedTuple):
    """What is left of the disk of the data folder, and the resident memory of this process."""

    free_bytes: int
    memory_bytes: int
    free_inodes: int | None = None
    """None if the file system creates inodes as it needs them."""


class OverloadMonitor:
    """Measures the disk, queue and memory of one process, and calls `on_change` when its spare capacity changes.

    `read` does what `read_machine` does. `workers` is the number of processes that share the machine's memory.
    `entries` returns the number of undelivered messages. `trouble` returns a description of the queue's storage
    failure, or an empty string, and `refusing` whether the queue accepts no mail because of that failure.
    `check_queue` is called at the beginning of each measurement.
    """

    def __init__(
        self,
        settings: QueueSettings,
        read: Callable[[], Resources],
        *,
        workers: int = 1,
        entries: Callable[[], int],
        trouble: Callable[[], str],
        refusing: Callable[[], bool] = lambda: True,
        check_queue: Callable[[], None] = lambda: None,
        on_change: Callable[[Overload], None],
        now: Callable[[], float],
    ) -> None:
        self._workers = workers
        self._gauge = OverloadGauge(build_limits(settings, workers))
        self._read = read
        self._thread = ThreadPoolExecutor(1, "overload")
        """Runs `read`. In the default pool, it would wait behind the writes to a disk that hangs."""
        self._reading: asyncio.Future[Resources] | None = None
        self._stall = Stall()
        self._check_queue = check_queue
        self._entries = entries
        self._trouble = trouble
        self._refusing = refusing
        self._on_change = on_change
        self._now = now
        self.pressure = NO_OVERLOAD
        self.readings = NOTHING_READ

    def configure(self, settings: QueueSettings) -> None:
        """Use these settings from the next measurement on."""
        self._gauge.limits = build_limits(settings, self._workers)

    def refuse(self, size_bytes: int) -> Reply | None:
        """Return the reply that refuses a message of this size at MAIL, or None if there was enough free space."""
        if self.pressure.overloaded or self.readings.free_bytes - size_bytes < self._gauge.limits.free_bytes_min:
            return NO_SPACE
        return None

    def is_disk_low(self) -> bool:
        """Return True if the last measurement found so little free disk space that the node slows down its peers."""
        return self.readings.free_bytes < DISK_EASE * self._gauge.limits.free_bytes_min

    async def run(self) -> None:
        """Measure disk, queue and memory every `SAMPLE_S` seconds, until cancelled."""
        while True:
            await asyncio.sleep(SAMPLE_S)
            await self.measure()

    async def measure(self) -> None:
        """Measure disk, queue and memory once, and report a change. A disk that cannot be examined counts as failed."""
        self._check_queue()
        try:
            resources = await self._read_in_time()
            trouble = self._trouble()
            refusing = self._refusing()
        except OSError as error:
            resources = Resources(0, 0)
            trouble = f"node.data_dir: {error.strerror}"
            refusing = True
        had_trouble = bool(self.readings.trouble)
        self.readings = Readings(
            resources.free_bytes, self._entries(), resources.memory_bytes, trouble, refusing, resources.free_inodes
        )
        before = self.pressure
        self.pressure = self._gauge.read(self.readings, self._now())
        if self.pressure.overloaded != before.overloaded:
            if self.pressure.overloaded:
                # Event node.overloaded: The node refuses new mail, because its disk, queue or memory is full.
                log.error("node.overloaded", reason=self.pressure.reason)
            else:
                # Event node.has_room: The node accepts mail again after an overload.
                log.warning("node.has_room", reason=self.pressure.reason)
        after = (self.pressure.overloaded, self.pressure.headroom_permille, bool(trouble))
        if after != (before.overloaded, before.headroom_permille, had_trouble):
            self._on_change(self.pressure)

    async def _read_in_time(self) -> Resources:
        """Return the result of `read`, or the last one if it is late. Raises OSError, also if the disk hangs."""
        reading = self._reading or asyncio.get_running_loop().run_in_executor(self._thread, self._read)
        self._reading = reading
        if not reading.done():
            try:
                await asyncio.wait([reading], timeout=None if self.readings is NOTHING_READ else SAMPLE_S)
            except asyncio.CancelledError:
                reading.cancel()
                self._reading = None
                raise
        self._stall.measure(self._now(), is_waiting=not reading.done())
        if reading.done():
            self._reading = None
            return reading.result()
        if self._stall.lasted_s >= HUNG_S:
            raise OSError(errno.ETIMEDOUT, "its disk hangs")
        return Resources(self.readings.free_bytes, self.readings.memory_bytes, self.readings.free_inodes)


def read_machine(data_dir: Path) -> Resources:
    """Measure the disk of `data_dir` and the memory. Blocks, and raises OSError."""
    disk = os.statvfs(data_dir)
    has_limit = disk.f_files and disk.f_bavail  # on a full disk, XFS and ZFS report no inodes either
    return Resources(disk.f_bavail * disk.f_frsize, read_memory(), disk.f_favail if has_limit else None)


def build_limits(settings: QueueSettings, workers: int) -> OverloadLimits:
    """Return the overload limits for one of `workers` processes."""
    memory_bytes_max = settings.memory_bytes_max or int(MEMORY_SHARE * read_memory_limit() / workers)
    return OverloadLimits(settings.free_bytes_min, settings.entries_max, memory_bytes_max)


def read_memory() -> int:
    """Return the resident memory of this process in bytes, or 0 if it is unknown."""
    try:
        return int(_STATM.read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    except OSError, ValueError, IndexError:
        return 0


def read_memory_limit() -> int:
    """Return the most memory that this process may use in bytes, or 0 if it is unknown."""
    limits = []
    for path in _GROUP_LIMITS:
        with suppress(OSError, ValueError):  # no such file, or "max"
            limits.append(int(path.read_text()))
    with suppress(OSError, ValueError, IndexError):
        limits.append(1024 * int(_MEMINFO.read_text().partition("MemTotal:")[2].split()[0]))
    return min(limits, default=0)
