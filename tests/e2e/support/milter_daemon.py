"""Runs a real milter, such as OpenDKIM, for the length of a test."""

import contextlib
import os
import signal
import socket
import subprocess
from collections.abc import Sequence

from tests.conftest import find_command
from tests.support.processes.scene import wait_until


class Filter:
    """A daemon that was started for the test, and where it listens."""

    def __init__(self, command: Sequence[str], address: str) -> None:
        self.command, self.address = command, address
        self.start()

    def start(self) -> None:
        path = find_command(self.command[0])
        assert path is not None
        self.process = subprocess.Popen(
            [path, *self.command[1:]], stdout=subprocess.DEVNULL, stderr=subprocess.STDOUT, start_new_session=True
        )
        wait_until(self._listens, 60, f"{self.command[0]} at {self.address}")

    def _listens(self) -> bool:
        assert self.process.poll() is None, f"{self.command[0]} has ended"
        kind, _, where = self.address.partition(":")
        port, _, host = where.partition("@")
        with socket.socket(socket.AF_UNIX if kind == "unix" else socket.AF_INET) as asked:
            return asked.connect_ex(where if kind == "unix" else (host, int(port))) == 0

    def kill(self) -> None:
        """End the daemon and all processes that it has started."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait(30)
