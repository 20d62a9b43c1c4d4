"""Folders and loopback addresses that stand for the machines on which `init`, `invite` and `join` run."""

import json
import os
import subprocess
import sys
from pathlib import Path

from smtp_edge.testing.forks import Fork
from tests.support.processes.forked import run_command, start_fork

NETWORK = f"127.{79 + os.getpid() // 250 // 250 % 40}.{os.getpid() // 250 % 250}"
"""Addresses of this process alone, so that the usual ports are free on them."""
SMTPMESH = [sys.executable, "-m", "smtp_edge.cli"]


class Machines:
    """Folders, and the processes that were started in them."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.processes: list[subprocess.Popen[str] | Fork] = []

    def address(self, number: int) -> str:
        return f"{NETWORK}.{os.getpid() % 60 * 4 + number}"

    def run(self, *words: str) -> subprocess.CompletedProcess[str]:
        return run_command(*words, folder=self.folder)

    def start(self, *words: str) -> subprocess.Popen[str]:
        process = subprocess.Popen(
            [*SMTPMESH, *words], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, cwd=self.folder
        )
        self.processes.append(process)
        return process

    def serve(self, name: str) -> None:
        log = self.folder / f"{name}.log"
        log.write_text("")
        self.processes.append(start_fork([*SMTPMESH, "run", "--config", f"{name}/node.toml"], log, log, self.folder))

    def invite(self, *words: str) -> tuple[subprocess.Popen[str], str]:
        """Start `invite`, and return its process and the token that it printed."""
        process = self.start("invite", *words, "--config", "mx1/node.toml")
        assert process.stdout is not None
        for line in process.stdout:
            if "smtpmesh join" in line:
                return process, line.split()[-1]
        raise AssertionError("no token")

    def states(self, name: str) -> dict[str, str]:
        """Return the state of each node by name, as one node sees it."""
        found = self.run("nodes", "--json", "--config", f"{name}/node.toml")
        return {node["name"]: node["state"] for node in json.loads(found.stdout or "{}").get("nodes", [])}

    def members(self, name: str) -> list[str]:
        """Return the names of the nodes that one node considers alive."""
        return sorted(node for node, state in self.states(name).items() if state in ("this node", "up"))

    def close(self) -> None:
        for process in self.processes:
            process.terminate()
        for process in self.processes:
            process.wait(30)
            if process.stdout is not None:
                process.stdout.close()
