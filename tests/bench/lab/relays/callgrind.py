"""Counts the instructions of a process with callgrind (Debian's package valgrind). Other load does not change them."""

from __future__ import annotations

import contextlib
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

START_S = 180.0
"""The time that a node may take to start under callgrind."""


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
def counting(pid: int) -> Iterator[None]:
    """Count the instructions of all threads of a process within the block."""
    _control(pid, "-i", "on")
    yield
    _control(pid, "-i", "off")
    _control(pid, "-d")


def take_total(out: Path) -> int:
    """Return the instructions that were counted, and remove callgrind's files."""
    totals = []
    for file in out.parent.glob(f"{out.name}*"):
        totals += re.findall(r"^totals: (\d+)", file.read_text(), re.MULTILINE)
        file.unlink()
    return max(map(int, totals))


def _control(pid: int, *order: str) -> None:
    subprocess.run(["callgrind_control", *order, str(pid)], check=True, capture_output=True)
