"""The asyncio protocol of an outbound SMTP connection, which writes commands and parses the server's replies.

After aiosmtplib has read the greeting, this protocol takes over the transport: a pipelined group has several replies
under way, and aiosmtplib drops those that no task is waiting for. Replies are limited in size and stripped of control
characters, because their texts end up in logs and bounces.
"""

import asyncio
import re
import ssl
from collections import deque
from collections.abc import Callable
from functools import lru_cache
from operator import call
from typing import Any, cast

from smtp_edge.base.replies.parsing import build_reply
from smtp_edge.base.runtime.loop_batch import get_loop_batch
from smtp_edge.core.send.connection.tcp_state import TcpState, hold_back_end, read_round_trip_s, read_tcp_state
from smtp_edge.reply import TEXT_MAX, Reply

LINE_MAX = 4096
SHORT_BYTES_MAX = 512
"""Received data up to this size is parsed through a cache, because servers repeat the same few short replies."""
REPLY_BYTES_MAX = 64 * 1024
REPLIES_WAITING_MAX = 2000
"""Most replies that may have arrived without being read. No group of pipelined commands causes so many."""
HELLO_TEXT_MAX = 16 * 1024
"""Most characters that are kept of the reply to EHLO. Other replies are cut shorter, but this one must be parsed."""
TLS_SHUTDOWN_S = 2.0
"""How long a closed connection waits for the server to end TLS too. No limit on connections counts it meanwhile."""
WITHHELD = "another relay may have taken over the message"
OUT_OF_TURN = "the remote answered what was not asked yet"

_LINE = re.compile(rb"([2-5]\d\d)([ -]?)([^\r\n]*)\r?")
_PLAIN_LINE = re.compile(
    r"(?P<code>([2-5])\d\d) (?:(?P<status>(?!3)\2\.\d{1,3}\.\d{1,3})(?: |(?=\r)))?(?P<text>[ -~]*)\r"
)


class ConnectionLost(Exception):
    """The connection ended, or the server sent an invalid reply. The message gives the reason for the log."""


class Withheld(ConnectionLost):
    """The end of the message was not sent, because another node may have taken the message over."""


class ReplyStream(asyncio.Protocol):
    """An asyncio protocol that writes to an SMTP server, and parses and queues the server's replies in order."""

    def __init__(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        self._loop = asyncio.get_running_loop()
        self._loop_batch = get_loop_batch(self._loop)
        self.text_max = TEXT_MAX
        """Most characters that are kept of a reply."""
        self._buffer = b""
        """The beginning of an incomplete line."""
        self._lines: list[tuple[int, str]] = []
        self._reply_bytes = 0
        self.replies: deque[Reply] = deque()
        """The replies that have arrived and have not been read."""
        self._waiter: asyncio.Future[None] | None = None
        self.follower: Callable[[], None] | None = None
        """A callback that consumes the replies, as an alternative to awaiting `read_reply`.

        If set, it is called when data arrives or the connection is lost.
        """
        self.lost: str | None = None
        """Why the connection can no longer be used, or None while it can."""
        self._moved_at = self._loop.time()
        """When the remote last made progress, by the event loop's clock."""
        self._unsent = 0
        """How many bytes were unsent when the write buffer filled up, or when the remote last took some since."""
        self.full = False
        """Whether the write buffer is full. If so, call `drain` before writing more."""
        self._writable = asyncio.Event()
        self._soon: list[bytes] = []
        self._may_send: list[Callable[[], bool]] = []
        """Callbacks that must all return True just before pending data is written, or the connection is aborted."""
        self.writes_first = False
        """Whether this connection goes first when the writes collected in an event loop iteration are sent."""
        transport.set_protocol(self)

    # -- protocol ------------------------------------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        """Parse the complete replies in the data, and notify the reader."""
        is_between_replies = not (self._buffer or self._lines or self.replies)
        replies = _parse_segment(data) if is_between_replies and len(data) <= SHORT_BYTES_MAX else ()
        if replies:
            self.replies += replies
        else:
            self._take_lines(self._buffer + data)
        if self.replies:
            self._moved_at = self._loop.time()
        if self.follower is not None:
            self.follower()
        elif self._waiter is not None:
            self._wake()

    def _take_lines(self, data: bytes) -> None:
        """Parse the complete lines in `data`, and keep the incomplete last one."""
        *lines, self._buffer = data.split(b"\n")
        for line in lines:
            known = None if self._lines or len(line) > SHORT_BYTES_MAX else _parse_plain(line)
            if known is not None and len(self.replies) <= REPLIES_WAITING_MAX:
                self.replies.append(known)
            elif not self._take_line(line):
                break
        if len(self._buffer) > LINE_MAX:
            self._fail("the remote sent an endless line")

    def _take_line(self, line: bytes) -> bool:
        """Parse one line, given without its LF. Return False if the line made the connection unusable."""
        match = _LINE.fullmatch(line)
        self._reply_bytes += len(line)
        if (
            match is None
            or len(line) > LINE_MAX
            or self._reply_bytes > REPLY_BYTES_MAX
            or len(self.replies) > REPLIES_WAITING_MAX
        ):
            self._fail("the remote sent what is no SMTP reply")
            return False
        self._lines.append((int(match[1]), match[3].decode("utf-8", "replace")))
        if match[2] != b"-":
            self.replies.append(build_reply(self._lines, self.text_max))
            self._lines = []
            self._reply_bytes = 0
        return True

    def eof_received(self) -> bool:
        """Record that the remote closed the connection, and notify the reader."""
        self.lost = self.lost or "the remote closed the connection"
        self._wake()
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        """Record the loss of the connection, and wake readers and writers."""
        self.lost = self.lost or (f"connection lost: {exc}" if exc else "connection closed")
        self._resume_writers()
        self._wake()

    def pause_writing(self) -> None:
        """Record that the write buffer is full."""
        self._unsent = self._transport.get_write_buffer_size()
        self.full = True
        self._writable.clear()

    def resume_writing(self) -> None:
        """Wake the writers, and have the replies processed that arrived while the write buffer was full."""
        self._moved_at = self._loop.time()
        self._resume_writers()
        if self.replies:
            self._loop.call_soon(self._wake)

    def _resume_writers(self) -> None:
        self.full = False
        self._writable.set()

    # -- use -----------------------------------------------------------------------------------------------------------

    @property
    def usable(self) -> bool:
        """True if the connection is open, no command is unsent, and no reply is unread or incomplete."""
        pending = self.replies or self._lines or self._buffer or self._soon
        return self.lost is None and not self._transport.is_closing() and not pending

    @property
    def is_open(self) -> bool:
        """Whether the connection is still open for writing."""
        return self.lost is None and not self._transport.is_closing()

    def moved_at(self) -> float:
        """Return the event loop's time at which the remote last completed a reply or took data."""
        unsent = self._transport.get_write_buffer_size()
        if self.full and unsent < self._unsent:
            self._moved_at = self._loop.time()
            self._unsent = unsent
        return self._moved_at

    def note_progress(self) -> None:
        """Record that the remote has taken data out of the socket's buffer."""
        self._moved_at = self._loop.time()

    def read_tcp_state(self) -> TcpState:
        return read_tcp_state(self._transport.get_extra_info("socket"))

    def read_round_trip_s(self) -> float | None:
        return read_round_trip_s(self._transport.get_extra_info("socket"))

    def write(self, data: bytes) -> None:
        """Send data now. Raises ConnectionLost if the connection is known to be closed."""
        if self._soon:
            self.flush()
        if self.lost is not None or self._transport.is_closing():
            raise ConnectionLost(self.lost or "connection closed")
        self._transport.write(data)

    def write_soon(self, data: bytes, may_send: Callable[[], bool] | None = None) -> None:
        """Send data at the end of this event loop iteration, together with the writes of other connections.

        `may_send` is called right before the write. If it returns False, nothing is sent and the connection is broken
        off. Raises ConnectionLost if the connection is known to be closed.
        """
        if self.lost is not None or self._transport.is_closing():
            raise ConnectionLost(self.lost or "connection closed")
        if not self._soon:
            self._loop_batch.call(self.flush, first=self.writes_first)
        self._soon.append(data)
        if may_send is not None:
            self._may_send.append(may_send)

    def flush(self) -> None:
        """Send the data that `write_soon` has collected, or abort the connection if a `may_send` callback objects."""
        parts = self._soon
        self._soon = []
        checks = self._may_send
        self._may_send = []
        if not parts or self._transport.is_closing():
            return
        if all(map(call, checks)):
            self._transport.write(b"".join(parts))
        else:
            self.break_off(WITHHELD)

    async def drain(self) -> None:
        """Wait until the write buffer is no longer full. Raises ConnectionLost."""
        if self.full:
            await self._writable.wait()
        if self.lost is not None:
            raise ConnectionLost(self.lost)

    async def read_reply(self) -> Reply:
        """Wait for the next reply and return it. Raises ConnectionLost if none can come."""
        while not self.replies:
            if self.lost is not None:
                raise ConnectionLost(self.lost)
            self._waiter = self._loop.create_future()
            try:
                await self._waiter
            finally:
                self._waiter = None
        return self.replies.popleft()

    async def secure(self, context: ssl.SSLContext, host: str) -> None:
        """Start TLS. Raises ConnectionLost if anything has arrived after the reply to STARTTLS.

        An attacker may have inserted such data, so it must not be taken for a reply under TLS (RFC 3207 section 6,
        CVE-2011-0411).
        """
        if not self.usable:
            self._fail("something was sent in the clear after the reply to STARTTLS")
            raise ConnectionLost(self.lost or "")
        secured = await self._loop.start_tls(
            self._transport, self, context, server_hostname=host, ssl_shutdown_timeout=TLS_SHUTDOWN_S
        )
        if secured is None:
            raise ConnectionLost("the connection ended in the handshake")
        self._transport = secured

    def info(self, name: str) -> Any:
        """Return the transport's `get_extra_info(name)`."""
        return self._transport.get_extra_info(name)

    def close(self) -> None:
        """Close the connection after the buffered data has been sent."""
        self.lost = self.lost or "closed by ourselves"
        self._transport.close()

    def abort(self) -> None:
        """Close the connection at once, and discard the buffered data."""
        self.lost = self.lost or "closed by ourselves"
        self._transport.abort()

    def withdraw(self) -> bool:
        """Reset the open connection. Return True if the last bytes that were written have not left this machine."""
        is_withdrawn = hold_back_end(self._transport.get_extra_info("socket"))
        self.abort()
        return is_withdrawn

    def break_off(self, reason: str) -> None:
        """Abort the connection. Tasks that are reading or draining get ConnectionLost with this reason."""
        self._fail(reason)
        self._resume_writers()
        self._wake()

    def _fail(self, reason: str) -> None:
        self.lost = self.lost or reason
        self._buffer = b""
        self._transport.abort()

    def _wake(self) -> None:
        if self.follower is not None:
            self.follower()
        elif self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)


@lru_cache(maxsize=256)
def _parse_segment(data: bytes) -> tuple[Reply, ...]:
    """Parse received data that consists only of complete one-line replies in printable ASCII.

    Return an empty tuple for any other data. The result is cached, because servers repeat the same few replies.
    """
    *lines, rest = data.split(b"\n")
    replies = tuple(filter(None, map(_parse_plain, lines)))
    return replies if len(replies) == len(lines) and not rest else ()


def _parse_plain(line: bytes) -> Reply | None:
    """Parse a one-line reply of printable ASCII. Return None for any other line."""
    match = _PLAIN_LINE.fullmatch(line.decode("latin-1"))
    return None if match is None else Reply(int(match["code"]), match["text"], match["status"] or "")


def as_transport(transport: asyncio.BaseTransport | None) -> asyncio.Transport:
    """Return aiosmtplib's transport as a writable one. Raises ConnectionLost if it is closed."""
    if transport is None or transport.is_closing():
        raise ConnectionLost("connection closed")
    return cast(asyncio.Transport, transport)
