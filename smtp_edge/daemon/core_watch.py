"""Advises more workers when this process has long used a whole core while others were idle.

The measure is the CPU time of the process, not that of its event loop alone: threads that sign or convert mail take
turns with the loop at Python's global lock. Only Linux is measured.
"""

import asyncio
import os
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from smtp_edge.base.monitoring.causes import Cause
from smtp_edge.base.monitoring.problems import Problems

SAMPLE_S = 30.0
SAMPLES_MIN = 10
"""The advice needs so many full samples in a row. With fewer, it would follow each short burst."""
FULL_CORES = 0.9
"""A process that uses this much is full. It never reaches 1 without threads, because it also waits for its disk."""
IDLE_CORES_MIN = 0.5
"""With less to spare, another worker would gain too little for its memory."""
STAT = Path("/proc/stat")
QUOTA = Path("/sys/fs/cgroup/cpu.max")
"""A container's CPU time for each period, or `max`, and the length of the period."""


class Usage(NamedTuple):
    """The CPU time that has been used and left idle until `now`."""

    now: float
    process_s: float
    idle_s: float
    """The sum of all cores on which this process may run."""
    cores: float
    """How many cores the node may use."""


class CoreWatch:
    """Shows the finding `core-full` for one of a node's `workers`."""

    def __init__(self, workers: int, problems: Problems) -> None:
        self._workers = workers
        self._problems = problems
        self._last: Usage | None = None
        self._full_count = 0

    async def run(self) -> None:
        """Measure every `SAMPLE_S`, until cancelled."""
        while True:
            with suppress(OSError, ValueError):  # the system does not say
                self.record(read_usage())
            await asyncio.sleep(SAMPLE_S)

    def record(self, usage: Usage) -> None:
        """Compare a measurement with the last one, and show or clear the finding."""
        last = self._last
        self._last = usage
        if last is None:
            return
        used_cores = (usage.process_s - last.process_s) / (usage.now - last.now)
        idle_cores = (usage.idle_s - last.idle_s) / (usage.now - last.now)
        spare_cores = min(idle_cores, usage.cores - max(used_cores, self._workers))
        is_limited = used_cores >= FULL_CORES and spare_cores >= IDLE_CORES_MIN
        self._full_count = self._full_count + 1 if is_limited else 0
        if self._full_count >= SAMPLES_MIN:
            text = "the process uses a whole core while others are idle; more workers would carry more mail"
            self._problems.show(Cause.CORE_FULL, "", text)
        else:
            self._problems.clear(Cause.CORE_FULL)


def read_usage() -> Usage:
    """Measure this process and its cores. Raises OSError or ValueError."""
    lines = [line.split() for line in STAT.read_text().splitlines()]
    names = {f"cpu{number}" for number in os.sched_getaffinity(0)}
    idle_ticks = sum(int(line[4]) + int(line[5]) for line in lines if line[0] in names)  # idle, and waiting for I/O
    cores: float = len(names)
    with suppress(OSError, ValueError):  # no such file, or "max"
        quota, period = map(int, QUOTA.read_text().split())
        cores = min(cores, quota / period)
    return Usage(time.monotonic(), time.process_time(), idle_ticks / os.sysconf("SC_CLK_TCK"), cores)
