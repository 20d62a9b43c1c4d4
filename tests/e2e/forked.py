"""Starts relays, smart hosts and commands as forks of a process that has imported everything.

A relay spends two seconds of processor time on its imports, and the tests start hundreds. A fork is a process like any
other, with its own session, signals and exit code, but it starts in a tenth of that time. A process whose command or
`PYTHONPATH` a test has changed starts in the ordinary way, as do the workers of a relay and the cluster in
`tests/smoke`.
"""

from __future__ import annotations

import atexit
import fcntl
import multiprocessing
import multiprocessing.connection
import os
import runpy
import signal
import subprocess
import sys
import tempfile
import threading
import warnings
from collections.abc import Sequence
from pathlib import Path

from smtp_edge.tools.demo.cluster import SOURCE_ROOT, DemoProcess
from tests.bench.lab.namespaces import enter
from tests.e2e.complaints import WARNINGS

FORKS = multiprocessing.get_context("forkserver")
PYTHONPATH = os.environ.get("PYTHONPATH")

_spawn_ordinarily = DemoProcess.spawn
_exit_codes = threading.Lock()
"""Exit codes are read from pipes, so two threads must not ask at once. Starting a fork also reads them."""


def preload(*modules: str) -> None:
    """Name further modules that the forks need. Call this before the first fork."""
    FORKS.set_forkserver_preload(["tests.e2e.preloaded", __name__, *modules])


preload()


def spawn(server: DemoProcess) -> None:
    """Do what `DemoProcess.spawn` does, with a fork if the command is `[ip netns exec NAME] python -m MODULE ...`."""
    _, command = _split_namespace(list(server.command))
    if command[:2] == [sys.executable, "-m"] and os.environ.get("PYTHONPATH") == PYTHONPATH:
        server.process = Fork(server.command, server.log, server.log)
    else:
        _spawn_ordinarily(server)


def run_command(
    *words: str | Path, folder: Path = SOURCE_ROOT, timeout_s: float = 60
) -> subprocess.CompletedProcess[str]:
    """Run `smtpmesh WORDS` in a folder, and return its exit code and its output."""
    command = [sys.executable, "-m", "smtp_edge.cli", *map(str, words)]
    with tempfile.TemporaryDirectory() as files:
        output, errors = Path(files, "output"), Path(files, "errors")
        fork = Fork(command, output, errors, folder)
        try:
            code = fork.wait(timeout_s)
        finally:
            fork.kill()
        return subprocess.CompletedProcess(command, code, output.read_text("utf-8"), errors.read_text("utf-8"))


class Fork:
    """The part of `subprocess.Popen` that the tests use. `output` and `errors` are files that are appended to."""

    stdout = None

    def __init__(self, command: Sequence[str], output: Path, errors: Path, folder: Path | None = None) -> None:
        self.args = list(command)
        output.touch()
        errors.touch()
        arguments = (self.args, output, errors, folder or Path.cwd(), dict(os.environ))
        self._process = FORKS.Process(target=_run, args=arguments, daemon=True)
        with _exit_codes:
            self._process.start()
        self.pid = self._process.pid

    def poll(self) -> int | None:
        with _exit_codes:
            return self._process.exitcode

    returncode = property(poll)

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            try:
                os.kill(self.pid, number)
            except ProcessLookupError:  # it has ended, and its exit code is on the way
                self.wait()

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def wait(self, timeout: float | None = None) -> int:
        if self.poll() is None:
            multiprocessing.connection.wait([self._process.sentinel], timeout)
        if (code := self.poll()) is None:
            raise subprocess.TimeoutExpired(self.args, timeout)
        return code


def _split_namespace(command: list[str]) -> tuple[str, list[str]]:
    """Return the network namespace in which a command runs, or an empty string, and the rest of the command."""
    return (command[3], command[4:]) if command[:3] == ["ip", "netns", "exec"] else ("", command)


def _run(command: list[str], output: Path, errors: Path, folder: Path, environment: dict[str, str]) -> None:
    namespace, command = _split_namespace(command)
    if namespace:
        enter(namespace)
    os.setsid()
    _end_with_parent()
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    for number, path, mode in ((0, os.devnull, "rb"), (1, output, "ab"), (2, errors, "ab")):
        with open(path, mode) as file:
            os.dup2(file.fileno(), number)
    if environment.get("PYTHONWARNINGS") == WARNINGS:  # Python reads the variable only when it starts
        warnings.simplefilter("default", ResourceWarning)
    sys.stdout.reconfigure(line_buffering=True)
    sys.argv = command[2:]
    try:
        runpy.run_module(command[2], run_name="__main__", alter_sys=True)
    finally:
        atexit._run_exitfuncs()  # multiprocessing would skip them


def _end_with_parent() -> None:
    """Ask for SIGTERM when the test's process ends, which closes the other end of a pipe."""
    pipe = multiprocessing.parent_process().sentinel
    fcntl.fcntl(pipe, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(pipe, fcntl.F_SETSIG, signal.SIGTERM)
    fcntl.fcntl(pipe, fcntl.F_SETFL, os.O_ASYNC)
