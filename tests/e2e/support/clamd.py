"""A private ClamAV daemon that knows one harmless signature, and a stand-in that answers with garbage."""

import contextlib
import os
import signal
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

from tests.conftest import find_command
from tests.support.processes.scene import wait_until

MALWARE = b"smtpmesh-test-malware-3141592653589793"
SIGNATURE = "Smtpmesh.Test:0:*:" + MALWARE.hex()
CLAMD = """\
LocalSocket {folder}/clamd.sock
DatabaseDirectory {folder}/db
LogFile {folder}/clamd.log
Foreground yes
StreamMaxLength 1M
User {user}
"""
LIMITS = "AlertExceedsMax yes\nAlertEncrypted yes\nMaxFileSize 100M\nMaxScanSize 100M\n"


class Clamd:
    """A running clamd with its own folder, socket and signature database."""

    def __init__(self, folder: Path, limits: str = LIMITS) -> None:
        self.folder, self.socket = folder, folder / "clamd.sock"
        (folder / "db").mkdir(parents=True)
        (folder / "db" / "test.ndb").write_text(SIGNATURE + "\n")
        user = "root" if os.geteuid() == 0 else os.environ.get("USER", "nobody")
        (folder / "clamd.conf").write_text(CLAMD.format(folder=folder, user=user) + limits)
        self.start()

    def start(self) -> None:
        command = find_command("clamd")
        assert command is not None
        self.process = subprocess.Popen(
            [command, "-c", str(self.folder / "clamd.conf")], stdout=subprocess.DEVNULL, stderr=subprocess.STDOUT
        )
        wait_until(self._answers, 30, f"clamd; see {self.folder}/clamd.log")

    def _answers(self) -> bool:
        try:
            with socket.socket(socket.AF_UNIX) as asked:
                asked.connect(str(self.socket))
                asked.sendall(b"zPING\0")
                return asked.recv(10) == b"PONG\0"
        except OSError:
            return False

    def kill(self) -> None:
        self.process.kill()
        self.process.wait(30)


@contextlib.contextmanager
def clamd(folder: Path, limits: str = LIMITS) -> Iterator[Clamd]:
    running = Clamd(folder, limits)
    try:
        yield running
    finally:
        running.process.send_signal(signal.SIGCONT)
        running.kill()


def lie(listening: socket.socket) -> None:
    """Answer every request with garbage."""
    with contextlib.suppress(OSError):
        while True:
            asked, _ = listening.accept()
            with asked:
                asked.recv(10)
                asked.sendall(b"\xff\0OK\xff" * 2000)
