"""Starts relays, smart hosts and commands as forks of a process that has imported everything.

A process whose command or `PYTHONPATH` a test has changed starts in the ordinary way, as do the workers of a relay and
the cluster in `tests/smoke`.
"""

import os
import subprocess
import sys
import warnings
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from smtp_edge.testing import forks
from smtp_edge.testing.forks import FORKS, Fork
from smtp_edge.testing.process import SOURCE_ROOT, ChildProcess
from tests.support.processes.complaints import WARNINGS
from tests.support.processes.namespaces import enter

PYTHONPATH = os.environ.get("PYTHONPATH")

_spawn_ordinarily = ChildProcess.spawn


def preload(*modules: str) -> None:
    """Name further modules that the forks need. Call this before the first fork."""
    FORKS.set_forkserver_preload(["tests.support.processes.preloaded", __name__, *modules])


preload()


def spawn(server: ChildProcess) -> None:
    """Do what `ChildProcess.spawn` does, with a fork if the command is `[ip netns exec NAME] python -m MODULE ...`."""
    _, command = _split_namespace(list(server.command))
    if command[:2] == [sys.executable, "-m"] and os.environ.get("PYTHONPATH") == PYTHONPATH:
        server.process = start_fork(server.command, server.log, server.log)
    else:
        _spawn_ordinarily(server)


def run_command(
    *words: str | Path, folder: Path = SOURCE_ROOT, timeout_s: float = 60
) -> subprocess.CompletedProcess[str]:
    """Run `smtpmesh WORDS` in a folder, and return its exit code and its output."""
    return forks.run_command(list(map(str, words)), folder, timeout_s)


def start_fork(command: Sequence[str], output: Path, errors: Path, folder: Path | None = None) -> Fork:
    """Start `[ip netns exec NAME] python -m MODULE ...` as a fork."""
    namespace, rest = _split_namespace(list(command))
    return Fork(rest, output, errors, folder, partial(_prepare, namespace))


def _split_namespace(command: list[str]) -> tuple[str, list[str]]:
    """Return the network namespace in which a command runs, or an empty string, and the rest of the command."""
    return (command[3], command[4:]) if command[:3] == ["ip", "netns", "exec"] else ("", command)


def _prepare(namespace: str) -> None:
    if namespace:
        enter(namespace)
    if os.environ.get("PYTHONWARNINGS") == WARNINGS:  # Python reads the variable only when it starts
        warnings.simplefilter("default", ResourceWarning)
