"""Connects to a Unix socket, and waits for a server that is busy.

By TCP, a connection to a server with a full backlog takes longer. A Unix socket fails with EAGAIN instead (connect(2)),
and asyncio takes that for a connection in progress. Nothing signals that the backlog has room again, so this polls.
"""

import asyncio
import socket
from pathlib import Path

RETRY_S = 0.05
"""The pause between two tries. With a higher value, a busy server is idle for longer after it has caught up."""


async def connect_unix(path: str | Path) -> socket.socket:
    """Return a non-blocking socket that is connected to `path`. Raises OSError. The caller sets the time limit."""
    connected = socket.socket(socket.AF_UNIX)
    connected.setblocking(False)
    try:
        while True:
            try:
                connected.connect(str(path))
            except BlockingIOError:
                await asyncio.sleep(RETRY_S)
            else:
                return connected
    except BaseException:
        connected.close()
        raise
