"""A loopback port that refuses connections."""

import atexit
import socket
from functools import cache


@cache
def _bind() -> socket.socket:
    closed = socket.socket()
    closed.bind(("127.0.0.1", 0))  # and never listens
    atexit.register(closed.close)
    return closed


def closed_port() -> int:
    """It is this process's, so that nobody else can listen there."""
    port: int = _bind().getsockname()[1]
    return port
