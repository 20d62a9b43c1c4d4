"""Opens the TCP connection to a mail server, racing its IPv6 and IPv4 addresses (RFC 8305) with aiohappyeyeballs."""

import socket
from collections.abc import Sequence
from ipaddress import ip_address

from aiohappyeyeballs import AddrInfoType, start_connection

HEAD_START_S = 0.25
"""How long an address has to accept the connection before the next one is tried beside it (RFC 8305 section 5)."""
KEEPALIVE = {"TCP_KEEPIDLE": 10, "TCP_KEEPINTVL": 10, "TCP_KEEPCNT": 127}
"""TCP keepalive settings, which detect a host that restarted while we wait for its reply to the final dot.

The count is so high that the timeouts of the transaction expire first.
"""


async def connect_first(addresses: Sequence[str], port: int, source: Sequence[str] = ()) -> tuple[socket.socket, str]:
    """Connect to whichever address accepts first, starting them in order. Return the socket and that address.

    If `source` names local addresses, the connection is made from the one of the same family. Raises OSError.
    """
    usable = [address for address in addresses if not source or _family(address) in map(_family, source)]
    if not usable:
        raise OSError(f"source has no address of the family of {addresses[0]}")
    connected = await start_connection(
        [_describe(address, port) for address in usable],
        local_addr_infos=[_describe(local, 0) for local in source] or None,
        happy_eyeballs_delay=HEAD_START_S,
        interleave=0,  # the caller has ordered them
    )
    try:
        _keep_alive(connected)
        peer = connected.getpeername()[0]
    except OSError:
        connected.close()
        raise
    if peer not in usable:  # an IPv6 address has several spellings
        peer = next((address for address in usable if _parse(address) == _parse(peer)), usable[0])
    return connected, peer


def _family(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def _describe(address: str, port: int) -> AddrInfoType:
    return _family(address), socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (address, port)


def _parse(address: str) -> object:
    return ip_address(address.partition("%")[0])


def _keep_alive(connection: socket.socket) -> None:
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in KEEPALIVE.items():
        if hasattr(socket, name):
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
