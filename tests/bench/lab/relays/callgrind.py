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
    """Count the instructions of all threads of a process within the block. `out` is that of `build_tracer`."""
    count = Count()
    _control(pid, "-i", "on")
    began = time.monotonic()
    yield count
    _control(pid, "-i", "off")
    count.seconds = time.monotonic() - began
    _control(pid, "-d")
    for file in out.parent.glob(f"{out.name}.*"):
        count.instructions += sum(map(int, re.findall(r"^totals: (\d+)", file.read_text(), re.MULTILINE)))
        file.unlink()


def _control(pid: int, *order: str) -> None:
    subprocess.run(["callgrind_control", *order, str(pid)], check=True, capture_output=True)
