"""Commands at a node whose link to another one is closed, without and with `mesh.forward_calls` in between."""

import contextlib
import re
from pathlib import Path

from tests.e2e.support.joined_cluster import JoinedCluster
from tests.support.processes.scene import wait_until


def set_mesh_key(cluster: JoinedCluster, name: str, line: str) -> None:
    file = cluster.machines.folder / name / "node.toml"
    file.write_text(re.sub(r"(?m)^\[mesh\].*", f"[mesh]\n{line}", file.read_text()))
    cluster.run("reload", "--config", name)


def test_a_running_node_is_not_called_unreachable_and_answers_once_calls_are_forwarded(folder: Path) -> None:
    with contextlib.ExitStack() as stack:
        cluster = JoinedCluster(folder)
        stack.callback(cluster.stop)
        cluster.start()
        set_mesh_key(cluster, "mx2", 'no_direct_link = ["mx3"]')

        def ask_health():
            return cluster.machines.run("health", "--everywhere", "--config", "mx2")

        cause = "mx3: runs, but cannot be asked from here: the direct link is declared closed, and mesh.forward_calls"
        wait_until(lambda: f"{cause} is not set at mx1" in ask_health().stdout, 60, "health names the key")
        health = ask_health()
        assert (health.returncode, "unreachable" in health.stdout) == (3, False)
        drain = cluster.machines.run("host", "drain", "127.0.0.1", "--config", "mx2")
        assert (drain.returncode, "it learns the order" in drain.stderr) == (0, True), drain.stderr

        set_mesh_key(cluster, "mx1", "forward_calls = true")
        wait_until(lambda: "mx1, mx3" in ask_health().stdout, 60, "all nodes answer")
        assert "mx3: 127.0.0.1 is used again" in cluster.run("host", "undrain", "127.0.0.1", "--config", "mx2")
