"""Reads from the kernel how far the data of a TCP connection has come.

The socket's buffer takes megabytes at once, so a write says nothing about the network. Linux tells what the other end
has acknowledged (`struct tcp_info` in linux/tcp.h). On other systems, and for Unix sockets, nothing is known.
"""

import math
import socket
import struct
from typing import Any

from router.value import value

_TCP_INFO = struct.Struct("2xB21xI92xQ16xII")
"""tcpi_retransmits, tcpi_unacked, tcpi_bytes_acked, tcpi_notsent_bytes and tcpi_min_rtt."""


@value
class TcpState:
    """The sending side of a TCP connection at one instant."""

    retransmissions: int = 0
    """How often the oldest unacknowledged packet has been sent again."""
    packets_in_network: int = 0
    acknowledged_bytes: int = 0
    """The bytes that the other end has acknowledged since the connection was opened."""
    buffered_bytes: int = 0
    """The bytes that the socket has taken, and has not sent yet."""
    round_trip_s: float = math.inf
    """The shortest round trip that has been seen."""


def read_tcp_state(connected: Any) -> TcpState:
    """Return the state of a transport's socket, or the defaults if it cannot be read."""
    if connected is None or not hasattr(socket, "TCP_INFO"):
        return TcpState()
    try:
        raw = connected.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        retransmissions, packets, acknowledged_bytes, buffered_bytes, round_trip_us = _TCP_INFO.unpack(raw)
    except OSError, struct.error:
        return TcpState()
    return TcpState(retransmissions, packets, acknowledged_bytes, buffered_bytes, round_trip_us / 1e6)
