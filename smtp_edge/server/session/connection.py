"""The connection under an inbound session: its transport, the replies that wait to be written, and TLS.

It is a subclass of aiosmtpd's `SMTP`, of which it uses the transport, the writer and the task. It knows no command:
`session.py` adds the dialogue.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
import time
from asyncio.streams import FlowControlMixin
from collections.abc import Coroutine
from functools import lru_cache
from typing import Any, cast

from aiosmtpd.smtp import SMTP

from smtp_edge.envelope import Client
from smtp_edge.reply import Reply
from smtp_edge.runtime.end_of_turn import end_of_turn
from smtp_edge.server.session.options import SessionOptions
from smtp_edge.server.session.proxy_protocol import ProxiedClient
from smtp_edge.server.session.read_buffer import ReadBuffer
from smtp_edge.server.session.timeouts import SlowClientWatch

LINGER_S, LINGER_BYTES_MAX = 1.0, 4 * 1024 * 1024
"""How long, and how much, a client may go on sending after the last reply; see `_linger`."""


class HangUp(Exception):
    """The server stops waiting for the client, which is too slow or must leave; `reply` is for the client."""

    def __init__(self, reply: Reply) -> None:
        super().__init__(str(reply))
        self.reply = reply


class _NoMethods:
    """aiosmtpd searches handlers and sessions for methods by name; this hides them, because none would be used."""

    def __dir__(self) -> list[str]:
        return []


class _SessionPrototype(_NoMethods, SMTP):
    """A session that never runs, made for its attributes."""


@lru_cache(maxsize=16)
def _attributes_of_smtp(hostname: str, loop: asyncio.AbstractEventLoop) -> dict[str, Any]:
    """The attributes that aiosmtpd's constructor sets. They are computed once; a session gets them with its task."""
    return vars(_SessionPrototype(_NoMethods(), hostname=hostname, enable_SMTPUTF8=True, loop=loop))


class InboundConnection(SMTP):
    """Bytes from and to one client."""

    _paused: bool
    """Set by asyncio (`FlowControlMixin`) while the transport's buffer is full, because the client does not read."""

    def __init__(self, options: SessionOptions, loop: asyncio.AbstractEventLoop) -> None:
        FlowControlMixin.__init__(self, loop)
        self.options, self.loop, self._handler_coroutine = options, loop, None
        self.read_buffer, self._end_of_turn = ReadBuffer(loop), end_of_turn(loop)
        self.watch = SlowClientWatch(options.timeouts, time.monotonic())
        self._wire: asyncio.Transport
        """The same as `transport`, but still there when the connection is lost."""
        self._out = b""
        """Replies that are not written yet."""

    def data_received(self, data: bytes) -> None:
        """Bytes from the client."""
        self.watch.received_count += len(data)
        self.read_buffer.feed(data)

    def connection_lost(self, error: Exception | None) -> None:
        """The session's task notices it at its next read: a message that is being stored is stored and counted."""
        FlowControlMixin.connection_lost(self, error)
        self.read_buffer.feed_eof()
        self.transport = None

    def eof_received(self) -> bool:
        """A client that has finished sending may still read its replies, except under TLS."""
        self.read_buffer.feed_eof()
        return self._wire.get_extra_info("ssl_object") is None

    def _reset_timeout(self, duration: float | None = None) -> None:
        """Disables aiosmtpd's timer; the listener calls `check_timeout` instead."""

    def abort(self) -> None:
        """Close the connection at once, without a reply."""
        self._wire.abort()

    def _attach(self, transport: asyncio.BaseTransport, proxied: ProxiedClient | None) -> Client:
        """Begin to use a transport; who is at its other end."""
        self.transport = self._wire = self.read_buffer.transport = cast("asyncio.Transport", transport)
        peer = transport.get_extra_info("peername") or ("unknown", 0)
        address, port = (peer[0], peer[1]) if isinstance(peer, tuple) else ("local", 0)
        if proxied is not None:
            address, port = proxied.address, proxied.port
        local = transport.get_extra_info("sockname")
        local_address, local_port = (local[0], local[1]) if isinstance(local, tuple) else ("", 0)
        return Client(
            address,
            port,
            listener=self.options.listener,
            tls=_describe_tls(transport),
            local_address=local_address,
            local_port=local_port,
        )

    def _create_task(self, work: Coroutine[None, None, None]) -> None:
        vars(self).update(_attributes_of_smtp(self.options.hostname, self.loop) | vars(self))
        self._writer = asyncio.StreamWriter(self._wire, self, None, self.loop)
        self._handler_coroutine = self.loop.create_task(work)

    async def _flush(self) -> None:
        self._write_out()
        if self._paused:
            await self._writer.drain()

    def _write_out(self) -> None:
        """Pass the collected replies to the transport.

        They are dropped if it is closing: uvloop would raise an error.
        """
        if self._out:
            out, self._out = self._out, b""
            if not self._wire.is_closing():
                self._wire.write(out)

    async def _linger(self) -> None:
        """Send the last reply, then discard for a moment what the client still sends.

        Closing a socket with unread data resets the connection, and the client would lose the reply.
        """
        transport = self._wire
        self.watch.stop()
        self._write_out()
        if transport.can_write_eof() and not transport.is_closing():
            transport.write_eof()
        with contextlib.suppress(ConnectionError, TimeoutError, HangUp):
            async with asyncio.timeout(LINGER_S):
                await self.read_buffer.discard(LINGER_BYTES_MAX)

    async def _shake_hands(self, context: ssl.SSLContext) -> str:
        """Go on under TLS; its version and cipher. OSError, also after `handshake_timeout_s`."""
        async with asyncio.timeout(self.options.limits.handshake_timeout_s):
            transport: Any = await self.loop.start_tls(self._wire, self, context, server_side=True)
        self.transport = self._wire = self.read_buffer.transport = transport
        self._writer._transport = transport  # type: ignore[attr-defined]
        return _describe_tls(transport)


def _describe_tls(transport: asyncio.BaseTransport) -> str:
    tls = cast("ssl.SSLObject | None", transport.get_extra_info("ssl_object"))
    if tls is None:
        return ""
    cipher = tls.cipher()
    return f"{tls.version()} {cipher[0] if cipher else ''}".strip()
