"""Reserves loopback ports for servers that start later.

The ports are below the range from which the kernel hands out ports to outgoing connections, so that a killed process
finds its own port free again.
"""

import os
import random
import socket
from collections import deque

from smtp_edge.testing.errors import ClusterError

PORTS = range(20_000, 30_000)
"""The ports from which single ones are chosen."""
ROW = 8
"""The size of a block of consecutive ports, and so the most workers that a node can have."""
ROWS = range(30_000, 32_000, ROW)
"""The first ports of the blocks of consecutive ports that nodes with several workers use."""
RESERVATION_OFFSET = 15_000
"""A TCP port is reserved by binding the UDP port whose number is lower by this offset.

Other clusters then leave the TCP port alone, even before its server has started or after it was killed.
"""
_reservations: deque[int] = deque()
RESERVATIONS_MAX = 200
"""Most port reservations that are kept, because each is an open file. Beyond this, the oldest is released."""
PORT_TRIES_MAX = 200
"""How many random ports are tried before the search for a free one fails."""


def find_port(taken: set[int]) -> int:
    """Reserve a free loopback port outside the kernel's range for outgoing connections. Raises ClusterError."""
    for port in random.choices(PORTS, k=PORT_TRIES_MAX):
        if port not in taken and _reserve(port):
            return port
    raise ClusterError(f"no free port on 127.0.0.1 between {PORTS.start} and {PORTS.stop - 1}")


def find_ports(count: int) -> int:
    """Reserve `count` consecutive loopback ports, at most `ROW`, and return the first. Raises ClusterError."""
    assert count <= ROW
    for first in random.choices(ROWS, k=PORT_TRIES_MAX):
        if all(_reserve(port) for port in range(first, first + count)):
            return first
    raise ClusterError(f"no {count} free ports in a row on 127.0.0.1 between {ROWS.start} and {ROWS.stop}")


def _reserve(port: int) -> bool:
    """Reserve a port. Return False if it is in use or already reserved, by this process or by another."""
    reservation = socket.socket(type=socket.SOCK_DGRAM)
    try:
        reservation.bind(("127.0.0.1", port - RESERVATION_OFFSET))
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", port))
    except OSError:
        reservation.close()
        return False
    _reservations.append(reservation.detach())
    if len(_reservations) > RESERVATIONS_MAX:
        os.close(_reservations.popleft())
    return True
