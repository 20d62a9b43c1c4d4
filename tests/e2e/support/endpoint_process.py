"""Starts and kills the HTTP endpoint of tests/e2e/support/endpoint.py."""

import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

from smtp_edge.testing.ports import find_port
from smtp_edge.testing.process import SOURCE_ROOT
from tests.support.processes.scene import records, wait_until


class Endpoint:
    """The process, on a port that stays its own."""

    def __init__(self, folder: Path) -> None:
        self.port, self.ledger, self.secret = find_port(set()), folder / "ledger", folder / "secret"
        self.secret.write_text("0123456789abcdef")
        self.start()

    def start(self) -> None:
        words = ["--port", str(self.port), "--ledger", str(self.ledger), "--secret", str(self.secret)]
        self.process = subprocess.Popen([sys.executable, "-m", "tests.e2e.support.endpoint", *words], cwd=SOURCE_ROOT)
        wait_until(self._listens, 30, "the endpoint")

    def _listens(self) -> bool:
        with socket.socket() as asked:
            return asked.connect_ex(("127.0.0.1", self.port)) == 0

    def kill(self) -> None:
        self.process.kill()
        self.process.wait(30)

    def lines(self) -> list[dict[str, Any]]:
        return records(self.ledger) if self.ledger.exists() else []
