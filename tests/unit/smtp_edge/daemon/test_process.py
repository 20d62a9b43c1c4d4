"""The process of a node: its end."""

from __future__ import annotations

import subprocess
import sys

import pytest

HANGING = """
import asyncio, os, signal
from smtp_edge.daemon import process

class Node:
    reloader = type("Reloader", (), {"hang_up": None})
    node = property(lambda self: self)
    def __init__(self, *_): pass
    async def start(self, stop): return asyncio.get_running_loop().call_soon(os.kill, os.getpid(), signal.SIGTERM)
    async def stop(self): await asyncio.Event().wait()

process.MachineNode, process.STOP_MAX_S = Node, 0.2
asyncio.run(process._serve(None, None, process.ONLY_WORKER))
"""


@pytest.mark.slow
def test_a_stop_that_hangs_is_cut_off_and_says_where() -> None:
    done = subprocess.run([sys.executable, "-c", HANGING], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 1
    assert "most recent call first" in done.stderr
