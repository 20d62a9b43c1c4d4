"""The stream of replies on an open connection.

aiosmtplib connects and reads the greeting; then this protocol takes over the transport, because a pipelined group has
several replies under way and aiosmtplib drops those that no task awaits yet. Replies are bounded and control characters
removed, because their texts go into logs and reports.
"""

from __future__ import annotations

import asyncio
import re
import ssl
from collections import deque
from collections.abc import Callable, Sequence
from functools import lru_cache
from operator import call
from typing import Any, cast

from smtp_edge.reply import TEXT_MAX, Reply, clean_text
from smtp_edge.runtime.end_of_turn import end_of_turn

LINE_MAX = 4096
SHORT_BYTES_MAX = 512
"""Segments up to this size are cached with their replies."""
REPLY_BYTES_MAX = 64 * 1024
REPLIES_WAITING_MAX = 2000
"""Replies that may have arrived unread: more than the largest pipelined group."""
HELLO_TEXT_MAX = 16 * 1024
"""Limit for the reply to EHLO, which is parsed and not shown to people."""
WITHHELD = "another relay may have taken over the message"
OUT_OF_TURN = "the remote answered what was not asked yet"

_LINE = re.compile(rb"([2-5]\d\d)([ -]?)([^\r\n]*)\r?")
_PLAIN_LINE = re.compile(
    r"(?P<code>([2-5])\d\d) (?:(?P<status>(?!3)\2\.\d{1,3}\.\d{1,3})(?: |(?=\r)))?(?P<text>[ -~]*)\r"
)
_STATUS = re.compile(r"([245])\.(\d{1,3})\.(\d{1,3})(?: |$)")


class ConnectionLost(Exception):
    """The connection ended, or the remote sent an invalid reply; `str()` is for the log."""


class Withheld(ConnectionLost):
    """The end of the message was not sent, because another relay may have taken the message over."""


class ReplyStream(asyncio.Protocol):
    """Parses replies as they arrive and hands them out in order."""

    def __init__(self, transport: asyncio.Transport) -> None:
        self._transport, self._loop = transport, asyncio.get_running_loop()
        self._end_of_turn = end_of_turn(self._loop)
        self.text_max = TEXT_MAX
        """Characters of a reply that are kept."""
        self._buffer = b""
        """A line that is not complete."""
        self._lines: list[tuple[int, str]] = []
        self._reply_bytes = 0
        self.replies: deque[Reply] = deque()
        """Those that are there to be read."""
        self._waiter: asyncio.Future[None] | None = None
        self.follower: Callable[[], None] | None = None
        """Called when replies have arrived or none will, if no task reads them."""
        self.lost: str | None = None
        """Why the connection is of no more use."""
        self._moved_at, self._unsent = self._loop.time(), 0
        """When a reply was complete or the socket took what was written; what it had not taken then."""
        self.full = False
        """The socket takes no more for now: `drain` before writing more."""
        self._writable = asyncio.Event()
        self._soon: list[bytes] = []
        self._may_send: list[Callable[[], bool]] = []
        """See `write_soon`."""
        self.writes_first = False
        """Its write does not wait for those of other connections."""
        transport.set_protocol(self)

    # -- protocol ------------------------------------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        """Parse what is complete."""
        between = not (self._buffer or self._lines or self.replies)
        replies = _parse_segment(data) if between and len(data) <= SHORT_BYTES_MAX else ()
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
        """Any line, without its LF. False if the connection cannot be used after it."""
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
            self._lines, self._reply_bytes = [], 0
        return True

    def eof_received(self) -> bool:
        """The remote closed."""
        self.lost = self.lost or "the remote closed the connection"
        self._wake()
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        """The connection is gone."""
        self.lost = self.lost or (f"connection lost: {exc}" if exc else "connection closed")
        self._resume_writers()
        self._wake()

    def pause_writing(self) -> None:
        """The socket is full."""
        self._unsent = self._transport.get_write_buffer_size()
        self.full = True
        self._writable.clear()

    def resume_writing(self) -> None:
        """The socket takes more."""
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
        """True if `write` would send."""
        return self.lost is None and not self._transport.is_closing()

    def moved_at(self) -> float:
        """When the remote last did something, by the loop's clock: it completed a reply, or took data."""
        unsent = self._transport.get_write_buffer_size()
        if self.full and unsent < self._unsent:
            self._moved_at, self._unsent = self._loop.time(), unsent
        return self._moved_at

    def write(self, data: bytes) -> None:
        """Send. ConnectionLost if the connection is known to be gone."""
        if self._soon:
            self.flush()
        if self.lost is not None or self._transport.is_closing():
            raise ConnectionLost(self.lost or "connection closed")
        self._transport.write(data)

    def write_soon(self, data: bytes, may_send: Callable[[], bool] | None = None) -> None:
        """The same at the end of this turn of the event loop, when the writes of all connections are made.

        `may_send` is asked right before; if it says no, the connection is broken off.
        """
        if self.lost is not None or self._transport.is_closing():
            raise ConnectionLost(self.lost or "connection closed")
        if not self._soon:
            self._end_of_turn.call(self.flush, first=self.writes_first)
        self._soon.append(data)
        if may_send is not None:
            self._may_send.append(may_send)

    def flush(self) -> None:
        """Send now what `write_soon` has got."""
        parts, self._soon = self._soon, []
        checks, self._may_send = self._may_send, []
        if not parts or self._transport.is_closing():
            return
        if all(map(call, checks)):
            self._transport.write(b"".join(parts))
        else:
            self.break_off(WITHHELD)

    async def drain(self) -> None:
        """Wait until the socket takes more."""
        if self.full:
            await self._writable.wait()
        if self.lost is not None:
            raise ConnectionLost(self.lost)

    async def read_reply(self) -> Reply:
        """The next reply. ConnectionLost if there will be none."""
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
        """Start TLS. ConnectionLost if more than the reply to STARTTLS has arrived.

        Data from before the handshake, which an attacker may have inserted, must not be taken for a reply under TLS
        (RFC 3207 section 6, CVE-2011-0411).
        """
        if not self.usable:
            self._fail("something was sent in the clear after the reply to STARTTLS")
            raise ConnectionLost(self.lost or "")
        secured = await asyncio.get_running_loop().start_tls(self._transport, self, context, server_hostname=host)
        if secured is None:
            raise ConnectionLost("the connection ended in the handshake")
        self._transport = secured

    def info(self, name: str) -> Any:
        """`get_extra_info` of the transport."""
        return self._transport.get_extra_info(name)

    def close(self) -> None:
        """Close the connection."""
        self.lost = self.lost or "closed by ourselves"
        self._transport.close()

    def abort(self) -> None:
        """Close without flushing what is still to be written."""
        self.lost = self.lost or "closed by ourselves"
        self._transport.abort()

    def break_off(self, reason: str) -> None:
        """Raise ConnectionLost in tasks that read or drain; nothing more is sent."""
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
    """The replies in data that holds nothing but plain ones; else none. Cached, because remotes repeat a few."""
    *lines, rest = data.split(b"\n")
    replies = tuple(filter(None, map(_parse_plain, lines)))
    return replies if len(replies) == len(lines) and not rest else ()


def _parse_plain(line: bytes) -> Reply | None:
    """A reply of one line of visible ASCII; None for any other line."""
    match = _PLAIN_LINE.fullmatch(line.decode("latin-1"))
    return None if match is None else Reply(int(match["code"]), match["text"], match["status"] or "")


def build_reply(lines: Sequence[tuple[int, str]], text_max: int = TEXT_MAX) -> Reply:
    """A reply from its lines; the enhanced status code is taken from the front of each line (RFC 2034 section 4)."""
    code = lines[-1][0]
    status = ""
    texts: list[str] = []
    for _, line in lines:
        text = clean_text(line)
        match = _STATUS.match(text)
        if match is not None and match[1] == str(code)[0]:
            status = match.group().strip()
            text = text[match.end() :]
        texts.append(text)
    return Reply(code, "\n".join(texts)[:text_max], status)


def as_transport(transport: asyncio.BaseTransport | None) -> asyncio.Transport:
    """The writable transport behind aiosmtplib's attribute. ConnectionLost if it is gone."""
    if transport is None or transport.is_closing():
        raise ConnectionLost("connection closed")
    return cast(asyncio.Transport, transport)
