"""Connects to a milter and exchanges packets with it. The caller must set a timeout."""

import asyncio
import contextlib
import math
import re
from collections.abc import Iterator

from smtp_edge.base.runtime.outside_server import Address
from smtp_edge.config.values.endpoints import check_host
from smtp_edge.envelope import Client
from smtp_edge.features.builtin_sinks.milter.replies import decode, decode_length
from smtp_edge.features.builtin_sinks.milter.wire import LENGTH_BYTES, Answer, MilterCommand, MilterError, encode

IDLE_S = 1.0
"""How long a connection waits for its client's next message. With more, filters keep more idle threads."""
IDLE_MAX = 50
"""Most connections that wait so."""
BUSY_S = 0.1
"""A filter that needs this long to answer a new connection may be waiting for the end of an idle one."""
UNKEPT_S = 10.0
"""No connection to such a filter is kept for this time."""
UNSENT_BYTES_MAX = 32 * 1024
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
    """A connection to a filter. Packets are collected, and sent together when an answer is awaited."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._unsent = bytearray()
        self.options: Answer | None = None
        """The filter's answer to the negotiation, or None while the connection is new."""

    @property
    def is_open(self) -> bool:
        return not (self._reader.at_eof() or self._writer.is_closing())

    async def send(self, packets: bytes) -> None:
        """Send encoded packets to the filter, at the latest with the next call of `receive`. Raises OSError."""
        self._unsent += packets
        if len(self._unsent) >= UNSENT_BYTES_MAX:
            self._flush()
            await self._writer.drain()

    def _flush(self) -> None:
        self._writer.write(bytes(self._unsent))
        self._unsent.clear()

    async def receive(self) -> Answer:
        """Read and decode the filter's next packet. Raises MilterError or OSError."""
        if self._unsent:
            self._flush()
        try:
            length = decode_length(await self._reader.readexactly(LENGTH_BYTES))
            return decode(await self._reader.readexactly(length))
        except asyncio.IncompleteReadError:
            raise MilterError("the filter hung up") from None

    def quit(self) -> None:
        """End the session in an orderly way."""
        if self.is_open:
            self._writer.write(encode(MilterCommand.QUIT))
        self._writer.close()

    def abort(self) -> None:
        self._writer.transport.abort()


class IdleConnections:
    """Keeps the connection of each SMTP session for a moment, because its client may send another message.

    A filter ties a connection to one client. With libmilter, the command for a new client (QUIT_NC) also makes filters
    lose what they have negotiated, so it is not used.
    """

    def __init__(self) -> None:
        self._idle: dict[Client, tuple[MilterConnection, asyncio.TimerHandle]] = {}
        self._unkept_until = -math.inf

    def take(self, client: Client) -> MilterConnection | None:
        """Remove and return the connection on which the filter has been told of a client, if that is still open."""
        if client not in self._idle:
            return None
        connection, timer = self._idle.pop(client)
        timer.cancel()
        if connection.is_open:
            return connection
        connection.abort()
        return None

    def keep(self, client: Client, connection: MilterConnection) -> None:
        """Keep a connection whose message has ended. A client without a port cannot be told from others."""
        loop = asyncio.get_running_loop()
        has_room = len(self._idle) < IDLE_MAX and loop.time() >= self._unkept_until
        if not client.port or client in self._idle or not has_room:
            connection.quit()
            return
        self._idle[client] = connection, loop.call_later(IDLE_S, self._end, client)

    @contextlib.contextmanager
    def giving_way(self) -> Iterator[None]:
        """End the idle connections if the block takes `BUSY_S`, because a filter may serve only a few at a time."""
        timer = asyncio.get_running_loop().call_later(BUSY_S, self._give_way)
        try:
            yield
        finally:
            timer.cancel()

    def close(self) -> None:
        """End all sessions."""
        for client in list(self._idle):
            self._end(client)

    def _give_way(self) -> None:
        self._unkept_until = asyncio.get_running_loop().time() + UNKEPT_S
        self.close()

    def _end(self, client: Client) -> None:
        if connection := self.take(client):
            connection.quit()
