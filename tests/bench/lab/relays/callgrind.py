"""Counts the instructions of a node with callgrind (Debian's package valgrind).

The node's clock is slowed down as much as its work (`slow_clock.py`), so that its timers take little of the count.
On a very busy machine, counts still differ by some percent. Compare those that took about the same time.
"""

import os
import re
import subprocess
import time
from collections.abc import Callable
from dataclasses import replace

from tests.bench.lab.relays import slow_clock
from tests.bench.lab.relays.contender import Contender, Place, RelayError
from tests.bench.lab.relays.process import Relay

START_S = 400.0
"""The time that a node may take to start under callgrind."""
LOOK_S = 2.0
LOOKS_MAX = 100
IDLE_SHARE = 0.05
"""A node has done its work when it uses less than this share of a core."""
OUT = "callgrind"
TRACER = ("valgrind", "-q", "--tool=callgrind", "--instr-atstart=no", "--trace-children=yes")


def trace(node: Contender) -> Contender:
    """Return the same node under callgrind, which counts nothing yet."""

    def prepare(place: Place) -> list[str]:
        command = node.prepare(place)
        at = command.index("-m")
        command[at : at + 1] = ["-P", slow_clock.__file__]
        return ["env", "PYTHONHASHSEED=0", *TRACER, f"--callgrind-out-file={place.folder / OUT}", *command]

    return replace(node, prepare=prepare)


def measure(relay: Relay, send: Callable[[int], object], messages: int) -> str:
    """Warm up a traced node, and describe the instructions of all its threads for a message. Raises RelayError.

    `send` returns when the given number of messages have arrived.
    """
    _catch_up(relay)
    send(messages)
    _catch_up(relay)
    _control(relay.pid, "-i", "on")
    began = time.monotonic()
    send(messages)
    _catch_up(relay)
    _control(relay.pid, "-i", "off")
    took_s = time.monotonic() - began
    _control(relay.pid, "-d")
    dumps = "".join(file.read_text() for file in relay.folder.glob(f"{OUT}.*"))
    instructions = sum(map(int, re.findall(r"^totals: (\d+)", dumps, re.MULTILINE)))
    return f"{instructions / messages / 1000:.0f} thousand instructions, counted in {took_s:.0f} s"


def _catch_up(relay: Relay) -> None:
    """Make the node do the work that it has put off, and wait until it is idle."""
    os.kill(relay.pid, slow_clock.CATCH_UP_SIGNAL)
    for _ in range(LOOKS_MAX):
        spent_s = relay.spent_s()
        time.sleep(LOOK_S)
        if relay.spent_s() - spent_s < IDLE_SHARE * LOOK_S:
            return
    raise RelayError("the node does not become idle")


def _control(pid: int, *order: str) -> None:
    subprocess.run(["callgrind_control", *order, str(pid)], check=True, capture_output=True)
