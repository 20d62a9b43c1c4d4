"""A node with a sink whose task ignores every cancellation."""

import subprocess
import sys
from pathlib import Path

from smtp_edge.tools.demo.cluster import Cluster

SINK = """
import asyncio, contextlib, signal
from smtp_edge.daemon import process
from smtp_edge.sinks.api import Sink

process.LEFT_TASKS_S = 0.1

class Stubborn(Sink):
    async def start(self):
        self.task = asyncio.create_task(self.refresh())

    async def refresh(self):
        signal.raise_signal(signal.SIGTERM)
        for _ in range(100):
            with contextlib.suppress(BaseException):
                await asyncio.sleep(60)

    async def data(self, message):
        return None
"""


def test_a_node_stops_in_order_and_names_the_task(folder: Path) -> None:
    (folder / "stubborn.py").write_text(SINK)
    with Cluster(folder / "c", relays=("A",), settings='[[sink]]\nuse = "stubborn:Stubborn"') as cluster:
        command = [sys.executable, "-m", "smtp_edge.cli", "run", "--config", cluster.relays["relay A"].config]
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
    last = done.stderr.splitlines()[-1]
    assert "node.task_abandoned" in last
    assert "Stubborn.refresh" in last
