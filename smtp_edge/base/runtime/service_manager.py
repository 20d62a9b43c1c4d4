"""Sends and receives the sd_notify(3) messages by which a process reports its state to systemd or our supervisor.

READY=1       the process has started and accepts mail
STATUS=...    one line about its state, for people
WATCHDOG=1    its event loop is still running
STOPPING=1    it has begun to shut down
"""

import asyncio
import contextlib
import os
import socket
import struct
from collections.abc import Callable, Iterator

SOCKET = "NOTIFY_SOCKET"
"""The environment variable in which the service manager names its socket."""
WATCHDOG = "WATCHDOG_USEC"
"""The environment variable with the time, in microseconds, after which the service manager ends a silent process."""
REPORT_S = 10.0
"""Longest time between two status reports to the service manager. Half the watchdog's limit is used if shorter."""
REPORT_BYTES_MAX = 4096
_CREDENTIALS = struct.Struct("3i")
"""The layout of the sender's process id, user id and group id, which the kernel attaches to a datagram."""


def notify(*lines: str) -> None:
    """Send lines to the service manager. Nothing happens if there is none or it does not listen."""
    path = os.environ.get(SOCKET, "")
    if not path:
        return
    address = f"\0{path[1:]}" if path.startswith("@") else path
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as out:
        out.setblocking(False)
        out.sendto("\n".join(lines).encode(), address)


async def report_alive(status: Callable[[], str]) -> None:
    """Send a watchdog report regularly, until cancelled. If the event loop hangs, the reports stop."""
    pause_s = compute_pause_s(os.environ.get(WATCHDOG, ""))
    while True:
        notify("WATCHDOG=1", f"STATUS={status()}")
        await asyncio.sleep(pause_s)


def compute_pause_s(watchdog_us: str) -> float:
    """Return the seconds between two reports. `watchdog_us` is the watchdog's limit in microseconds, or empty."""
    return min(int(watchdog_us) / 2e6, REPORT_S) if watchdog_us.isdecimal() and int(watchdog_us) else REPORT_S


class ChildReports:
    """Receives the sd_notify messages of child processes.

    The kernel adds the sender's process id, so that no other process can fake a message.
    """

    def __init__(self) -> None:
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        self._socket.bind("")  # Linux chooses a free name that is not a file
        self.address = "@" + os.fsdecode(self._socket.getsockname()[1:])

    def fileno(self) -> int:
        """Return the socket's descriptor, for `select`."""
        return self._socket.fileno()

    def close(self) -> None:
        self._socket.close()

    def read(self) -> Iterator[tuple[int, list[str]]]:
        """Yield the process id and the lines of each report that has arrived."""
        while True:
            try:
                text, extra, _, _ = self._socket.recvmsg(REPORT_BYTES_MAX, socket.CMSG_SPACE(_CREDENTIALS.size))
            except BlockingIOError:
                return
            for level, kind, value in extra:
                if (level, kind) == (socket.SOL_SOCKET, socket.SCM_CREDENTIALS):
                    pid, _, _ = _CREDENTIALS.unpack(value)
                    yield pid, text.decode("utf-8", "replace").splitlines()
