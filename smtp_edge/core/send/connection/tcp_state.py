"""Reads from the kernel how far the data of a TCP connection has come, and takes back what has not been sent.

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
_TIMES = struct.Struct("24xI16xI4xII8xI76xI")
"""tcpi_unacked, tcpi_last_data_sent, tcpi_last_data_recv, tcpi_last_ack_recv, tcpi_rtt and tcpi_min_rtt."""
ACK_FRESH_MS = 2000
"""A round trip is a present one if an acknowledgement has come within this time."""
DATA_FRESH_MS = 8000
"""Data must also have been sent within this time, because the answer to a keepalive measures nothing."""
UNSENT_MIN_BYTES = 1500
"""More unsent bytes than this include the end of what was written, even if a last probe sends one more packet."""
_MIN_TTL_OPTIONS = {socket.AF_INET: (socket.IPPROTO_IP, 21), socket.AF_INET6: (socket.IPPROTO_IPV6, 73)}
"""Linux's IP_MINTTL and IPV6_MINHOPCOUNT, with which a socket drops packets below a time to live (RFC 5082)."""
_TTL_MAX = 255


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

    @property
    def is_end_held_up(self) -> bool:
        """Whether the last bytes that were written are unsent, and only a packet from the other end can release them.

        That is so while TCP retransmits, and while the other end's window is closed.
        """
        awaits_packet = self.retransmissions > 0 or not self.packets_in_network
        return awaits_packet and self.buffered_bytes > UNSENT_MIN_BYTES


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


def read_round_trip_s(connected: Any) -> float | None:
    """Return the present round trip of a socket, or None if it has not been measured lately or cannot be read."""
    if connected is None or not hasattr(socket, "TCP_INFO"):
        return None
    try:
        raw = connected.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TIMES.size)
        packets, sent_ms, received_ms, acknowledged_ms, average_us, shortest_us = _TIMES.unpack(raw)
    except OSError, struct.error:
        return None
    if acknowledged_ms > ACK_FRESH_MS or sent_ms > DATA_FRESH_MS or not average_us:
        return None
    # The average remembers a busy time for long. If only the reply is missing, the last round trip is known as well.
    awaits_reply = not packets and received_ms > sent_ms
    last_us = 1000 * (sent_ms - acknowledged_ms) if awaits_reply else average_us
    return float(max(shortest_us, min(average_us, last_us)) / 1e6)


def hold_back_end(connected: Any) -> bool:
    """Make a socket unusable, and return True if the last bytes that were written will never be sent. Close it next.

    The socket first stops receiving, so that no acknowledgement can release them after the look at its state. Its
    closing then resets the connection, since the kernel would otherwise go on sending.

    A socket filter would need privileges, so the socket demands the highest time to live instead. Only a neighbour on
    the same link can meet that, and only if it sends with 255.
    """
    try:
        connected.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        connected.setsockopt(*_MIN_TTL_OPTIONS[connected.family], _TTL_MAX)
    except OSError:
        return False
    return read_tcp_state(connected).is_end_held_up
