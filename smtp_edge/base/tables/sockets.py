"""Clients of table servers such as postsrsd: `tcp:` (tcp_table(5)) and `socketmap:` (socketmap_table(5))."""

import asyncio
from abc import abstractmethod
from urllib.parse import quote, unquote

from smtp_edge.base.runtime.outside_server import OutsideServer, ServerOut
from smtp_edge.base.tables.servers import Servers
from smtp_edge.base.tables.table import LookupTable
from smtp_edge.config.values.endpoints import Endpoint
from smtp_edge.config.values.section import show_value
from smtp_edge.config.values.table_names import TableName

CONNECTIONS_MAX = 20
"""Most simultaneous connections of one table. Further look-ups wait, within their time limit."""
REPLY_BYTES_MAX = 100_000
"""The longest reply that is accepted, as in Postfix's socketmap client."""
_UNQUOTED = "".join(chr(code) for code in range(33, 127) if chr(code) != "%")


class _SocketTable(LookupTable):
    """A table at a server. Each look-up has its own connection, so that a late reply cannot answer another key."""

    takes_partial_keys = False

    def __init__(self, name: TableName, address: str) -> None:
        self._server = Endpoint.parse(address)
        if not (self._server.path or self._server.port):
            raise ValueError(f"{name} has no port")
        self._slots = asyncio.Semaphore(CONNECTIONS_MAX)
        self._servers = Servers([str(name)], self._exchange)

    async def lookup(self, key: str) -> str | None:
        return await self._servers.ask(key)

    async def _exchange(self, server: OutsideServer, _position: int, key: str) -> str | None:
        place = self._server
        async with self._slots:
            reader, writer = await server.open_stream(place.path or (place.host, place.port), REPLY_BYTES_MAX)
            try:
                return await self._ask(key.encode("utf-8", "surrogateescape"), reader, writer)
            except EOFError, asyncio.LimitOverrunError:
                raise ServerOut("the server's reply is cut off or too long") from None
            finally:
                writer.transport.abort()

    @abstractmethod
    async def _ask(self, key: bytes, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> str | None:
        """Send a key, and return the value in the reply. Raises ServerOut."""


class TcpTable(_SocketTable):
    """A table `tcp:HOST:PORT`. Raises ValueError."""

    def __init__(self, name: TableName) -> None:
        super().__init__(name, name.source)

    async def _ask(self, key: bytes, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> str | None:
        writer.write(f"get {quote(key, _UNQUOTED)}\n".encode())
        reply = (await reader.readuntil(b"\n")).decode("utf-8", "surrogateescape").rstrip("\r\n")
        code, _, value = reply.partition(" ")
        if code not in ("200", "500"):
            raise ServerOut(f"the server answered {show_value(reply)}")
        return unquote(value, errors="surrogateescape") if code == "200" else None


class SocketmapTable(_SocketTable):
    """A table `socketmap:inet:HOST:PORT:NAME` or `socketmap:unix:PATH:NAME`. Raises ValueError."""

    def __init__(self, name: TableName) -> None:
        address, _, self._map = name.source.rpartition(":")
        if not (address.startswith(("inet:", "unix:")) and self._map):
            raise ValueError(f"{name}: write socketmap:inet:HOST:PORT:NAME or socketmap:unix:PATH:NAME")
        super().__init__(name, address.removeprefix("inet:"))

    async def _ask(self, key: bytes, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> str | None:
        request = b"%s %s" % (self._map.encode(), key)
        writer.write(b"%d:%s," % (len(request), request))
        length = (await reader.readuntil(b":"))[:-1]
        if not (length.isdigit() and len(length) < 10 and int(length) <= REPLY_BYTES_MAX):
            raise ServerOut(f"the server's reply is not a netstring of at most {REPLY_BYTES_MAX} bytes")
        reply = (await reader.readexactly(int(length) + 1)).decode("utf-8", "surrogateescape")
        status, _, value = reply[:-1].partition(" ")
        if status not in ("OK", "NOTFOUND") or reply[-1] != ",":
            raise ServerOut(f"the server answered {show_value(reply)}")
        return value if status == "OK" else None
