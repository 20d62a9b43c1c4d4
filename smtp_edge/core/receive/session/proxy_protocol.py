"""Reads the PROXY header (version 1 or 2), in which a load balancer states the client's address. aiosmtpd parses it.

Connections from `proxy_networks` must begin with a header; others must not. LOCAL, UNKNOWN and Unix sockets name no
client: the connection is the load balancer's own (a health check). TLVs are skipped.

This module adds what aiosmtpd leaves out: a bound on the header's size, the refusal of protocols other than TCP, and a
reader that takes no byte after the header, where a TLS handshake may begin.

Specification: https://www.haproxy.org/download/2.8/doc/proxy-protocol.txt
"""

import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from smtp_edge.base.smtp.aiosmtpd_names import AF, PROTO, V2_CMD, get_proxy

V1_BYTES_MAX = 107
LENGTH_MAX = 4096
"""Most bytes of addresses and TLVs in a header of version 2."""

_V1_LINE = re.compile(rb"PROXY (TCP4|TCP6|UNKNOWN)( [ -~]*)?\r\n")


class ProxyFault(ValueError):
    """Raised for a missing or invalid PROXY protocol header. The message is meant for the log."""


@dataclass(frozen=True, slots=True)
class ProxiedClient:
    """The client behind a load balancer."""

    address: str
    port: int


async def read_proxy(receive: Callable[[int], Awaitable[bytes]]) -> ProxiedClient | None:
    """Read a PROXY header and return the client that it names, or None if it names none. Raises ProxyFault.

    `receive(count)` returns at most `count` bytes, and no bytes at the end of the connection.
    """
    header = await get_proxy(_ExactReader(receive))
    if not header.valid:
        raise ProxyFault(header.error)
    if header.version == 1 and not _V1_LINE.fullmatch(header.whole_raw):
        raise ProxyFault("bad PROXY line")
    if header.command == V2_CMD.LOCAL or header.family in (AF.UNSPEC, AF.UNIX):
        return None
    if header.protocol != PROTO.STREAM or header.src_port is None:
        raise ProxyFault("the PROXY header is not for a TCP connection")
    return ProxiedClient(str(header.src_addr), header.src_port)


class _ExactReader:
    """Implements aiosmtpd's `AsyncReader` without reading ahead."""

    def __init__(self, receive: Callable[[int], Awaitable[bytes]]) -> None:
        self._receive = receive

    async def read(self, num_bytes: int | None = None) -> bytes:
        if num_bytes is None or num_bytes > LENGTH_MAX:
            raise ProxyFault(f"{num_bytes} bytes of PROXY header are too many")
        received = await self._receive(num_bytes)
        if not received:
            raise ProxyFault("the connection ended in its PROXY header")
        return received

    async def readexactly(self, n: int) -> bytes:
        received = b""
        while len(received) < n:
            received += await self.read(n - len(received))
        return received

    async def readuntil(self, separator: bytes = b"\n") -> bytes:
        line = b""
        while not line.endswith(separator):
            if len(line) >= V1_BYTES_MAX:
                raise ProxyFault("the PROXY line is too long")
            line += await self.read(1)
        return line
