"""Mail data on its way in: to memory, and to a spool file once it is larger than its bound or memory is short.

Mail that may be passed on without being stored stays in memory up to `kept_bytes_max`, because writing it to a file and
reading it back costs much more. Its memory is counted until the last reference to it is gone.

Size, lines, header and line ends are checked while the data arrives. After a refusal the rest is only counted, so that
the client gets the reply at the end. Nothing is decoded, and only line ends are changed (`bare_newlines`).
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal, Protocol

import structlog

from smtp_edge.envelope import MailData
from smtp_edge.queue.store import StoreError, StoreFull
from smtp_edge.reply import LOCAL_ERROR, NO_SPACE, Reply
from smtp_edge.server.data.header_scan import HeaderScan
from smtp_edge.server.data.parser import BdatConversion, LineEnds
from smtp_edge.server.data.receive_memory import ReceiveMemory
from smtp_edge.smtp.dot_stuffing import DotCount

log = structlog.get_logger()

TOO_LARGE = Reply(552, "message exceeds the size limit", "5.3.4")
BARE_NEWLINE = Reply(550, "bare CR or LF in mail data", "5.6.0")
LINE_TOO_LONG = Reply(554, "a line of the message is too long", "5.6.0")
HEADER_TOO_LARGE = Reply(552, "the header is too large", "5.3.4")
TOO_MANY_FIELDS = Reply(552, "the header has too many fields", "5.3.4")
LOOPING = Reply(554, "too many hops, this message is looping", "5.4.6")
PARTS_MAX = 64


class SpoolWriter(Protocol):
    """Writes a large body to a file (`smtp_edge.queue.spool.SpoolWriter`)."""

    size_bytes: int

    def write(self, chunk: bytes) -> None:
        """Append."""
        ...

    async def commit(self, header: bytes) -> MailData:
        """Make it durable."""
        ...

    async def abort(self) -> None:
        """Remove it."""
        ...


@dataclass(frozen=True, slots=True)
class MailDataOptions:
    """The limits of a listener for messages."""

    size_bytes_max: int
    inline_bytes_max: int
    """Larger mail data is stored in a spool file."""
    bare_newlines: Literal["refuse", "normalise"] = "refuse"
    line_bytes_max: int = 0
    """0 = any."""
    header_bytes_max: int = 16 * 1024 * 1024
    header_fields_max: int = 1_000_000
    hops_max: int = 50
    kept_bytes_max: int = 0
    """Messages up to this size become a spool file only when they have to be stored; 0 = `inline_bytes_max`."""


class MailDataWriter:
    """A message that is being received. Call `finish` or `abort`, then `close` once the queue has the data."""

    def __init__(
        self,
        options: MailDataOptions,
        begin_spool: Callable[[], SpoolWriter],
        memory: ReceiveMemory,
        conversion: BdatConversion | None = None,
    ) -> None:
        self._options, self._begin_spool, self._memory = options, begin_spool, memory
        self._conversion = conversion or LineEnds(repair=options.bare_newlines == "normalise")
        self._header = HeaderScan(bytes_max=options.header_bytes_max)
        self._parts: list[bytes] = []
        self._taken_bytes = 0
        self._large = False
        """The memory was taken from the share for large messages."""
        self.size_bytes = 0
        """Of what has arrived, also after a refusal."""
        self._dots: DotCount | None = None
        """Counts the stuffed dots of a message that goes to a file."""
        self._line_bytes = 0
        self._writer: SpoolWriter | None = None
        self.refusal: Reply | None = None

    def feed(self, chunk: bytes) -> None:
        """Add a chunk. After a refusal it is only counted."""
        self._add(self._conversion.feed(chunk))

    def refuse(self, refusal: Reply) -> None:
        """Refuse the message, also if more data follows."""
        self.refusal = self.refusal or refusal
        self.close()

    def finish_inline(self) -> MailData | None:
        """The complete data, if it is in memory and nothing is wrong with it; else call `finish`."""
        self._add(self._conversion.finish())
        self._header.finish()
        self.refusal = self.refusal or self._judge_whole()
        if self.refusal is not None or self._writer is not None:
            return None
        data = MailData(self.size_bytes, inline=b"".join(self._parts), header=self._header.kept)
        if self.size_bytes > self._options.inline_bytes_max:
            self._hand_over(data)
        return data

    async def finish(self) -> MailData | Reply:
        """The complete data, durable if it is a file, or the refusal."""
        data = self.finish_inline()
        if data is not None:
            return data
        if self.refusal is not None:
            await self.abort()
            return self.refusal
        assert self._writer is not None
        writer, self._writer = self._writer, None  # from here the file is not ours to remove: an entry may name it
        try:
            return await writer.commit(self._header.kept)
        except StoreError as error:
            return _refuse(error)

    def _hand_over(self, data: MailData) -> None:
        """Large data stays in memory after the transaction: its memory is given back when nothing uses it."""
        weakref.finalize(data, self._memory.give_back_large, self._taken_bytes).atexit = False
        self._taken_bytes = 0

    async def abort(self) -> None:
        """Delete the message."""
        self.close()
        if self._writer is not None:
            writer, self._writer = self._writer, None
            await writer.abort()

    def close(self) -> None:
        """Give back the memory of this message."""
        self._parts.clear()
        give_back = self._memory.give_back_large if self._large else self._memory.give_back
        give_back(self._taken_bytes)
        self._taken_bytes = 0

    # -- judging -------------------------------------------------------------------------------------------------------

    def _add(self, chunk: bytes) -> None:
        if not chunk:
            return
        self.size_bytes += len(chunk)
        if self.refusal is None:
            if not self._header.done:
                self._header.feed(chunk)
            self.refusal = self._judge(chunk)
        if self.refusal is not None:
            self.close()
            return
        try:
            self._keep(chunk)
        except StoreError as error:
            self.refuse(_refuse(error))

    def _judge(self, chunk: bytes) -> Reply | None:
        options = self._options
        if self.size_bytes > options.size_bytes_max and self._exceeds(chunk):
            return TOO_LARGE
        if self._header.size_bytes > options.header_bytes_max:
            return HEADER_TOO_LARGE
        if options.line_bytes_max and self._overlong(chunk):
            return LINE_TOO_LONG
        return None

    def _judge_whole(self) -> Reply | None:
        if self._conversion.bare and self._options.bare_newlines == "refuse":
            return BARE_NEWLINE
        if self._header.fields_count > self._options.header_fields_max:
            return TOO_MANY_FIELDS
        return LOOPING if self._header.hops_count >= self._options.hops_max else None

    def _exceeds(self, chunk: bytes) -> bool:
        """Doubled dots do not count (RFC 1870 section 6); they are only looked for in mail that is large."""
        dots = self._dots or DotCount()
        if self._dots is None:
            for part in self._parts:
                dots.feed(part)
        dots_count = dots.count + dots.peek(chunk)
        return self.size_bytes - dots_count > self._options.size_bytes_max

    def _overlong(self, chunk: bytes) -> bool:
        """A line is longer than allowed, with its CRLF."""
        first, *others = chunk.split(b"\n")
        if self._line_bytes + len(first) + bool(others) > self._options.line_bytes_max:
            return True
        self._line_bytes = len(others[-1]) if others else self._line_bytes + len(first)
        return any(len(line) >= self._options.line_bytes_max for line in others)

    # -- keeping -------------------------------------------------------------------------------------------------------

    def _keep(self, chunk: bytes) -> None:
        if self._writer is None:
            if self._find_room(len(chunk)):
                self._parts.append(chunk)
                if len(self._parts) > PARTS_MAX:  # a client of tiny segments must not make the list cost more than they
                    self._parts = [b"".join(self._parts)]
                return
            self._begin_file()
        assert self._writer is not None
        assert self._dots is not None
        self._dots.feed(chunk)
        self._writer.write(chunk)

    def _find_room(self, size_bytes: int) -> bool:
        """In memory, for so much more."""
        options, memory = self._options, self._memory
        if self.size_bytes <= options.inline_bytes_max:
            found = memory.take(size_bytes)
        elif self.size_bytes > options.kept_bytes_max:
            return False
        elif self._large:
            found = memory.take_large(size_bytes)
        else:
            found = self._large = memory.take_large(self._taken_bytes + size_bytes)
            memory.give_back(self._taken_bytes if found else 0)
        self._taken_bytes += size_bytes if found else 0
        return found

    def _begin_file(self) -> None:
        self._writer, self._dots = self._begin_spool(), DotCount()
        for part in self._parts:
            self._dots.feed(part)
            self._writer.write(part)
        self.close()


def _refuse(error: StoreError) -> Reply:
    log.error("spool.failed", reason=str(error))
    return NO_SPACE if isinstance(error, StoreFull) else LOCAL_ERROR
