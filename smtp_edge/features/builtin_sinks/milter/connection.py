"""Connects to a milter and exchanges packets with it. The caller must set a timeout."""

import asyncio
import contextlib
import re
from collections.abc import AsyncIterator

from smtp_edge.base.runtime.outside_server import Address, OutsideServer
from smtp_edge.config.values.endpoints import check_host
from smtp_edge.features.builtin_sinks.milter.replies import decode, decode_length
from smtp_edge.features.builtin_sinks.milter.wire import LENGTH_BYTES, Answer, MilterCommand, MilterError, encode

_INET = re.compile(r"inet6?:(?:(?P<port>\d{1,5})@(?P<host>.+)|(?P<first>.+):(?P<last>\d{1,5}))")


def parse_address(text: str) -> Address:
    """Parse the address of a milter. Raises ValueError.

    The forms are `inet:PORT@HOST`, `inet6:PORT@HOST`, Postfix's `inet:HOST:PORT`, `unix:/PATH` and `local:/PATH`.
    """
    kind, _, path = text.partition(":")
    if kind in ("unix", "local") and path.startswith("/"):
        return path
    if match := _INET.fullmatch(text):
        port = int(match["port"] or match["last"])
        if 0 < port < 65536:
            host = (match["host"] or match["first"]).strip("[]")
            check_host(host)
            return host, port
    raise ValueError(f"address = {text!r} must be one of inet:PORT@HOST, inet6:PORT@HOST, inet:HOST:PORT, unix:/PATH")


class MilterConnection:
    """A connection to a filter."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    async def send(self, packets: bytes) -> None:
        """Send encoded packets to the filter. Raises OSError."""
        self._writer.write(packets)
        await self._writer.drain()

    async def receive(self) -> Answer:
        """Read and decode the filter's next packet. Raises MilterError or OSError."""
        try:
            length = decode_length(await self._reader.readexactly(LENGTH_BYTES))
            return decode(await self._reader.readexactly(length))
        except asyncio.IncompleteReadError:
            raise MilterError("the filter hung up") from None


@contextlib.asynccontextmanager
async def connect(server: OutsideServer, address: Address) -> AsyncIterator[MilterConnection]:
    """Connect to a filter. On exit, send QUIT, or abort the connection after an exception. Raises OSError."""
    reader, writer = await server.open_stream(address)
    try:
        yield MilterConnection(reader, writer)
        writer.write(encode(MilterCommand.QUIT))
        writer.close()
    except BaseException:
        writer.transport.abort()
        raise
