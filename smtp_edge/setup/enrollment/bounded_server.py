"""A TLS server for short exchanges, whose memory is bounded whatever its clients do.

`asyncio.start_server` accepts every connection, and gives each its buffers before the handler can count it. Here
further connections wait in the kernel's backlog. So that idle strangers cannot keep the others out, older connections
make room for those that wait, unless their handlers have asked to keep them.
"""

import asyncio
import contextlib
import socket
import ssl
from collections.abc import Awaitable, Callable

CONNECTIONS_MAX = 64
"""The most connections that are served at the same time, including those in their handshake."""
YOUNG_S = 2.0
"""For this long a connection is not closed in favour of a new one. An honest client needs a few round trips."""
BACKLOG = 128
PAUSE_S = 0.05
"""The pause before another attempt to accept, while there is no room or no free descriptor."""

Handler = Callable[[asyncio.StreamReader, asyncio.StreamWriter, Callable[[], None]], Awaitable[None]]
"""Serves a connection. It calls its last argument to keep the connection from being closed in favour of another."""


class BoundedServer:
    """Calls `handle` for each connection that completes its handshake. The handler has to limit its own time."""

    def __init__(self, handle: Handler, context: ssl.SSLContext, *, line_bytes_max: int, handshake_s: float) -> None:
        self._handle = handle
        self._context = context
        self._line_bytes_max = line_bytes_max
        self._handshake_s = handshake_s
        self._listening: list[socket.socket] = []
        self._serving: set[asyncio.Task[None]] = set()
        self._replaceable: dict[socket.socket, float] = {}
        """The connections that may have to make room, oldest first, with the times at which they were accepted."""

    async def start(self, host: str, port: int) -> int:
        """Listen on all addresses of `host`, and return the port of the first. Raises OSError."""
        loop = asyncio.get_running_loop()
        found = await loop.getaddrinfo(host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        try:
            for family, address in dict.fromkeys((family, address) for family, _, _, _, address in found):
                self._listening.append(socket.create_server(address, family=family, backlog=BACKLOG))
        except OSError:
            self.close()
            raise
        for listening in self._listening:
            listening.setblocking(False)
            self._watch(listening)
        return int(self._listening[0].getsockname()[1])

    def close(self) -> None:
        """Stop listening. Exchanges that have begun go on."""
        for listening in self._listening:
            asyncio.get_running_loop().remove_reader(listening)
            listening.close()
        self._listening = []

    def _watch(self, listening: socket.socket) -> None:
        if listening in self._listening:
            asyncio.get_running_loop().add_reader(listening, self._accept, listening)

    def _accept(self, listening: socket.socket) -> None:
        """Accept a connection that waits. If there is no room, try to make some, and look again after a pause."""
        loop = asyncio.get_running_loop()
        if len(self._serving) < CONNECTIONS_MAX:
            with contextlib.suppress(OSError):
                accepted, _ = listening.accept()
                self._replaceable[accepted] = loop.time()
                task = loop.create_task(self._serve(accepted))
                self._serving.add(task)
                task.add_done_callback(self._serving.discard)
                return
        self._end_old(loop.time())
        loop.remove_reader(listening)
        loop.call_later(PAUSE_S, self._watch, listening)

    def _end_old(self, now: float) -> None:
        """Shut down the replaceable connections that are not young, so that their handlers end."""
        for accepted, accepted_at in self._replaceable.items():
            if now - accepted_at >= YOUNG_S:
                with contextlib.suppress(OSError):
                    accepted.shutdown(socket.SHUT_RDWR)

    async def _serve(self, accepted: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        reader = asyncio.StreamReader(self._line_bytes_max)
        protocol = asyncio.StreamReaderProtocol(reader)

        def keep() -> None:
            self._replaceable.pop(accepted, None)

        try:
            transport, _ = await loop.connect_accepted_socket(
                lambda: protocol, accepted, ssl=self._context, ssl_handshake_timeout=self._handshake_s
            )
        except OSError:  # the handshake has failed
            return
        else:
            try:
                await self._handle(reader, asyncio.StreamWriter(transport, protocol, reader, loop), keep)
            finally:
                transport.abort()
        finally:
            keep()
