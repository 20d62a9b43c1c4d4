"""The socket by which commands reach a running sandbox. A request and its answer are one line of JSON each.

The socket has an abstract address (unix(7)), so it ends with its process and leaves no file after `kill -9`. Such an
address has no permissions, so each end checks the user of the other.
"""

import contextlib
import json
import os
import socket
import struct
import time
from typing import Any

from smtp_edge.base.monitoring.error_text import ExplainedError

FIRST_NAME = "1"
UNNAMED_MAX = 100
"""Most sandboxes of a user that get a number as their name."""
POLL_S = 0.05
"""The pause between two looks for a sandbox that is starting."""
CREDENTIALS = struct.Struct("iII")
"""The process, user and group of a socket's peer."""


class NoSandbox(ExplainedError):
    """The sandbox is not running, or has ended before its answer."""


def claim_name(wanted: str) -> tuple[str, socket.socket]:
    """Listen under a name, or else under the first free number. Return that with the socket. Raises ExplainedError."""
    for name in [wanted] if wanted else map(str, range(1, UNNAMED_MAX + 1)):
        with contextlib.suppress(OSError):
            return name, socket.create_server(_build_address(name), family=socket.AF_UNIX)
    raise ExplainedError(f"a sandbox named {wanted or FIRST_NAME} is running already; choose another --name")


def await_name(name: str, timeout_s: float) -> None:
    """Wait until a sandbox has claimed a name, or the time is over. From then on, calls wait until it is ready."""
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        with socket.socket(socket.AF_UNIX) as connection:
            if not connection.connect_ex(_build_address(name)):
                return
        time.sleep(POLL_S)


def call_sandbox(name: str, method: str, **arguments: object) -> dict[str, Any]:
    """Call a method of `Calls` in a sandbox. The answer has the key `error` if the call failed. Raises NoSandbox."""
    with socket.socket(socket.AF_UNIX) as connection:
        if connection.connect_ex(_build_address(name)) or not is_own_user(connection):
            advice = "`smtpmesh sandbox` starts one, and --name selects another"
            raise NoSandbox(f"you have no running sandbox named {name}; {advice}")
        try:
            connection.sendall(encode({"method": method, "arguments": arguments}))
            with connection.makefile("rb") as lines:
                return dict(json.loads(lines.readline()))
        except OSError, ValueError:
            raise NoSandbox(f"the sandbox {name} has ended") from None


def is_own_user(connection: socket.socket) -> bool:
    """Return True if the other end of a connection belongs to the user of this process."""
    _, user, _ = CREDENTIALS.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, CREDENTIALS.size))
    return bool(user == os.geteuid())


def encode(values: dict[str, Any]) -> bytes:
    return json.dumps(values).encode() + b"\n"


def _build_address(name: str) -> str:
    return f"\0smtpmesh-sandbox/{os.geteuid()}/{name}"
