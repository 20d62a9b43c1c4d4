"""Defines `ChildProcess`, a node or stand-in that can be killed and started again."""

import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from smtp_edge.testing.errors import ClusterError
from smtp_edge.testing.forks import Fork

READY_TIMEOUT_S = 90.0
"""How long a process may take to start. It is generous, because tests start many on a busy machine."""
STOP_TIMEOUT_S = 15.0
"""How long a process may take to end after SIGTERM, before it is killed."""
POLL_S = 0.05
"""The pause between two checks whether a process is ready."""
SOURCE_ROOT = Path(__file__).resolve().parents[2]


@dataclass(slots=True)
class ChildProcess:
    """A child process that can be killed and started again with the same command."""

    name: str
    command: Sequence[str]
    log: Path
    process: subprocess.Popen[bytes] | Fork | None = None
    is_forked: bool = False
    """If true, the command is `python -m MODULE ...`, and starts as a `Fork`."""

    @property
    def alive(self) -> bool:
        """True while the process is running."""
        return self.process is not None and self.process.poll() is None

    def spawn(self) -> None:
        """Start the process, appending its output to its log. It does not receive the terminal's Ctrl-C."""
        if self.is_forked:
            self.process = Fork(self.command, self.log, self.log)
            return
        environment = dict(os.environ, PYTHONPATH=build_python_path(), PYTHONUNBUFFERED="1")
        with self.log.open("ab") as output:
            self.process = subprocess.Popen(
                [*_die_with_parent(), *self.command],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env=environment,
                start_new_session=True,
            )

    def wait_until(self, is_ready: Callable[[], bool], pause_s: float = POLL_S) -> None:
        """Wait until the process is ready. Raises ClusterError, with the end of its log, if it ends or is too late."""
        deadline = time.monotonic() + READY_TIMEOUT_S
        while not is_ready():
            if not self.alive or time.monotonic() > deadline:
                what = "is not ready in time" if self.alive else "ended"
                raise ClusterError(f"{self.name} {what}; the end of {self.log}:\n{self.tail()}")
            time.sleep(pause_s)

    def send_signal(self, number: int) -> None:
        """Send a signal to the process, if it is running."""
        if self.process is not None:
            self.process.send_signal(number)

    def kill(self) -> float:
        """Kill the process with SIGKILL and wait until it is gone. Return the Unix time of the kill."""
        assert self.process is not None
        at = time.time()
        self.process.kill()
        self.process.wait()
        return at

    def stop(self) -> None:
        """Stop the process with SIGTERM, or with SIGKILL if it is still running after `STOP_TIMEOUT_S`."""
        if self.process is None or not self.alive:
            return
        self.process.send_signal(signal.SIGTERM)
        try:
            self.process.wait(STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self.kill()

    def tail(self, line_count: int = 12) -> str:
        """Return the last `line_count` lines of the process's log."""
        text = self.log.read_text(encoding="utf-8", errors="replace") if self.log.exists() else ""
        return "\n".join(text.splitlines()[-line_count:])


def build_python_path() -> str:
    """Return the PYTHONPATH for child processes: the source tree, then this process's own."""
    inherited = os.environ.get("PYTHONPATH", "")
    entries = [str(SOURCE_ROOT), str(SOURCE_ROOT / "proto")]
    if inherited:
        entries.append(inherited)
    return os.pathsep.join(entries)


def _die_with_parent() -> list[str]:
    """Return a command prefix that makes a child stop when its parent dies. It is empty without `setpriv`."""
    setpriv = shutil.which("setpriv")
    return [setpriv, "--pdeathsig", "TERM", "--"] if setpriv else []
