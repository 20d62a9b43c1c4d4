"""Starts nodes, stand-ins and commands as forks of a process that has imported everything.

A node spends most of its start on imports. A fork is a process like any other, with its own session, signals and exit
code, but it starts in a tenth of that time. The process that is forked is multiprocessing's fork server. It never uses
gRPC or starts a thread, which would make forking unsafe. This module works on Linux only.
"""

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
from collections.abc import Callable, Sequence
from pathlib import Path

FORKS = multiprocessing.get_context("forkserver")
_exit_codes = threading.Lock()
"""Exit codes are read from pipes, so two threads must not ask at once. Starting a fork also reads them."""


class Fork:
    """Runs `python -m MODULE ...` with the methods of `subprocess.Popen`. The fork is killed when this process ends.

    `output` and `errors` are files that are appended to. `prepare` is called in the fork before the module runs.
    """

    stdout = None

    def __init__(
        self,
        command: Sequence[str],
        output: Path,
        errors: Path,
        folder: Path | None = None,
        prepare: Callable[[], None] | None = None,
    ) -> None:
        self.args = list(command)
        output.touch()
        errors.touch()
        arguments = (self.args, output, errors, folder or Path.cwd(), dict(os.environ), prepare)
        self._process = FORKS.Process(target=_run, args=arguments, daemon=True)
        with _exit_codes:
            self._process.start()
        assert self._process.pid is not None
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
            raise subprocess.TimeoutExpired(self.args, timeout or 0)
        return code


def run_command(words: Sequence[str], folder: Path, timeout_s: float) -> subprocess.CompletedProcess[str]:
    """Run `smtpmesh WORDS` in a folder, and return its exit code and its output. Raises TimeoutExpired."""
    command = [sys.executable, "-m", "smtp_edge.cli", *map(str, words)]
    with tempfile.TemporaryDirectory() as files:
        output = Path(files, "output")
        errors = Path(files, "errors")
        fork = Fork(command, output, errors, folder)
        try:
            code = fork.wait(timeout_s)
        finally:
            fork.kill()
        return subprocess.CompletedProcess(command, code, output.read_text("utf-8"), errors.read_text("utf-8"))


def _run(
    command: list[str],
    output: Path,
    errors: Path,
    folder: Path,
    environment: dict[str, str],
    prepare: Callable[[], None] | None,
) -> None:
    """Give the fork its folder, environment and files, and run the module of `command` in it."""
    os.setsid()
    _end_with_parent()
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    for number, path, mode in ((0, Path(os.devnull), "rb"), (1, output, "ab"), (2, errors, "ab")):
        with path.open(mode) as file:
            os.dup2(file.fileno(), number)
    if prepare is not None:
        prepare()
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    sys.argv = command[2:]
    try:
        runpy.run_module(command[2], run_name="__main__", alter_sys=True)
    finally:
        atexit._run_exitfuncs()  # multiprocessing would skip them


def _end_with_parent() -> None:
    """Ask for SIGKILL when the process that has started the fork ends, which closes the other end of a pipe."""
    parent = multiprocessing.parent_process()
    assert parent is not None
    fcntl.fcntl(parent.sentinel, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(parent.sentinel, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(parent.sentinel, fcntl.F_SETFL, os.O_ASYNC)
    if not parent.is_alive():
        sys.exit(1)
