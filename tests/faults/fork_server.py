"""A process that has imported everything and forks a relay for each client of its socket.

    python -m tests.faults.fork_server SOCKET

A client sends one line of JSON (see `Process.start`) and gets `pid N`. The relay begins when the client has sent
another line, so that a tracer can be attached before. From then on the connection is the relay's, and at its end the
client gets `exit CODE`, negative for a signal. A fork takes milliseconds, a start half a second.
"""

import json
import os
import socket
import subprocess
import sys
import traceback
from pathlib import Path
from types import TracebackType

from tests.faults.relay_process import run_relay

ROOT = Path(__file__).resolve().parents[2]


class ForkServer:
    """The server process. Its folder needs a short name: the path of a socket has at most 107 bytes."""

    def __init__(self, folder: Path) -> None:
        self.address = folder / "server.sock"
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> ForkServer:
        self._process = subprocess.Popen(
            [sys.executable, "-m", "tests.faults.fork_server", str(self.address)], cwd=ROOT, stdout=subprocess.PIPE
        )
        assert self._process.stdout is not None
        self._process.stdout.readline()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._process is not None
        with self._process:
            self._process.kill()


def serve(address: str) -> None:
    """Serve until killed."""
    with socket.socket(socket.AF_UNIX) as listening:
        listening.bind(address)
        listening.listen(100)
        os.write(1, b"ready\n")
        while True:
            channel, _ = listening.accept()
            if os.fork() == 0:
                listening.close()
                keep(channel)
            channel.close()
            reap()


def keep(channel: socket.socket) -> None:
    """Run a relay and report its exit code. Does not return."""
    words = json.loads(read_line(channel))
    pid = os.fork()
    if pid == 0:
        os.setsid()
        with open(words["errors"], "ab") as errors:  # before the tracer, which might let it fail
            os.dup2(errors.fileno(), 2)
        read_line(channel)
        try:
            code = run_relay(
                Path(words["directory"]),
                words["host"],
                words["names"],
                channel,
                words["mesh"],
                cut_through=words["cut_through"],
            )
        except BaseException:
            traceback.print_exc()
            code = 1
        os._exit(code)
    channel.sendall(f"pid {pid}\n".encode())
    _, status = os.waitpid(pid, 0)
    channel.setblocking(True)  # the event loop of the relay has changed the shared socket
    try:
        channel.sendall(f"exit {os.waitstatus_to_exitcode(status)}\n".encode())
        channel.shutdown(socket.SHUT_WR)
        while channel.recv(4096):  # unread data would reset the connection and lose the last answer
            pass
    finally:
        os._exit(0)


def read_line(channel: socket.socket) -> str:
    """Read one line byte by byte: what follows is for the relay."""
    line = b""
    while not line.endswith(b"\n"):
        byte = channel.recv(1)
        if not byte:
            os._exit(0)
        line += byte
    return line.decode()


def reap() -> None:
    """Collect ended children."""
    try:
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
    except ChildProcessError:
        pass


if __name__ == "__main__":
    serve(sys.argv[1])
