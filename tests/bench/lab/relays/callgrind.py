"""Counts the instructions of a process with callgrind (Debian's package valgrind). Other load does not change them."""

from __future__ import annotations

import contextlib
import re
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

START_S = 180.0
"""The time that a node may take to start under callgrind."""
SETTLE_S = 6.0
"""The time within which a node does the work that it puts off after a message, such as extending its index."""


@dataclass(slots=True)
class Count:
    """The result of `counting`, which is complete when its block has ended."""

    instructions: int = 0
    seconds: float = 0.0


def build_tracer(out: Path) -> list[str]:
    """Return the words that run a command under callgrind, which counts nothing yet and writes files named as `out`."""
    return [
        "valgrind",
        "-q",
        "--tool=callgrind",
        "--instr-atstart=no",
        "--trace-children=yes",
        f"--callgrind-out-file={out}",
    ]


@contextlib.contextmanager
def counting(pid: int, out: Path) -> Iterator[Count]:
    """Count the instructions of all threads of a process within the block, with the work that it puts off.

    `out` is that of `build_tracer`.
    """
    count = Count()
    _control(pid, "-i", "on")
    began = time.monotonic()
    yield count
    time.sleep(SETTLE_S)
    _control(pid, "-i", "off")
    count.seconds = time.monotonic() - began
    _control(pid, "-d")
    for file in out.parent.glob(f"{out.name}.*"):
        count.instructions += sum(map(int, re.findall(r"^totals: (\d+)", file.read_text(), re.MULTILINE)))
        file.unlink()


def describe(pid: int, out: Path, busy: Count, messages: int) -> str:
    """Count a node that is idle now, and return the instructions of each message in `busy` without those of its timers.

    Callgrind slows down a node's messages, but not its timers.
    """
    with counting(pid, out) as idle:
        time.sleep(SETTLE_S)
    whole = busy.instructions / messages / 1000
    of_timers = idle.instructions * busy.seconds / idle.seconds / messages / 1000
    return f"{whole - of_timers:.0f} thousand instructions, {whole:.0f} with the timers"


def _control(pid: int, *order: str) -> None:
    subprocess.run(["callgrind_control", *order, str(pid)], check=True, capture_output=True)
