"""Checks and keeps incoming mail data: in memory, or in a spool file if it is large or memory is short.

Mail stays in memory up to `kept_bytes_max`, because sinks and cut-through would otherwise write and read its file
several times. Its memory is counted until the client has its reply and the last reference to the data is gone.

Size, lines, header and line ends are checked while the data arrives. After a refusal the rest is only counted, so that
the client gets the reply at the end. Nothing is decoded. Line ends may be repaired (`bare_newlines`), and so may the
header of submitted mail, which is held back until it is complete.
"""

import re
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal

import structlog

from smtp_edge.base.smtp.line_ends import CRS_MAX, LineEnds, has_bare, skip_short_lines
from smtp_edge.base.smtp.mime.conversion import SEVEN_BIT, FormCheck
from smtp_edge.base.storage.errors import StoreError, StoreFull
from smtp_edge.base.storage.spool import SpoolWriter
from smtp_edge.config.sections.listeners import LimitsSettings, ListenerSettings
from smtp_edge.config.settings import QueueSettings
from smtp_edge.core.receive.data.parser import BdatConversion, BinaryChunks
from smtp_edge.core.receive.data.receive_memory import ReceiveMemory
from smtp_edge.core.receive.data.repair import EMPTY_LINE, CannotRepair, HeaderFilter, find_header_end, read_header
from smtp_edge.envelope import HEADER_KEPT_MAX, MailData
from smtp_edge.reply import LOCAL_ERROR, NO_SPACE, Reply
from smtp_edge.sinks.message.fields import Field, join_header

log = structlog.get_logger()

TOO_LARGE = Reply(552, "message exceeds the size limit", "5.3.4", setting="listener.size_bytes_max")
BARE_NEWLINE = Reply(550, "bare CR or LF in mail data", "5.6.0", setting="listener.bare_newlines")
LINE_TOO_LONG = Reply(554, "a line of the message is too long", "5.6.0", setting="limits.mail_line_bytes_max")
HEADER_TOO_LARGE = Reply(552, "the header is too large", "5.3.4", setting="limits.header_bytes_max")
TOO_MANY_FIELDS = Reply(552, "the header has too many fields", "5.3.4", setting="limits.header_fields_max")
LOOPING = Reply(554, "too many hops, this message is looping", "5.4.6", setting="limits.hops_max")
HEADER_REFUSALS = (HEADER_TOO_LARGE, TOO_MANY_FIELDS, LOOPING)
KEPT_BYTES_MAX = 1024 * 1024
"""Larger mail is written to a spool file as it arrives, unless `queue.inline_bytes_max` is higher."""
PARTS_MAX = 64
"""When a message in memory consists of more pieces than this, they are joined, since tiny pieces waste memory."""
_FIELD = re.compile(rb"^([!-9;-~]+)[ \t]*:", re.MULTILINE)

_STRAY_CR = re.compile(rb"\r[^\r\n]")

Edit = Callable[[Sequence[Field]], Sequence[Field]]


def mend_only(fields: Sequence[Field]) -> Sequence[Field]:
    """Change no field. With this edit, a header is repaired only if a CR within a line would begin a new field."""
    return fields


@dataclass(frozen=True, slots=True)
class MailDataOptions:
    """A listener's limits on the size, header and line ends of incoming messages, and on keeping them in memory."""

    size_bytes_max: int
    inline_bytes_max: int
    """Larger mail data is stored in a spool file."""
    bare_newlines: Literal["refuse", "normalise"] = "refuse"
    line_bytes_max: int = 0
    """Longest line with its CRLF; 0 means no limit."""
    header_bytes_max: int = 16 * 1024 * 1024
    header_fields_max: int = 1_000_000
    hops_max: int = 50
    kept_bytes_max: int = 0
    """Large messages up to this size stay in memory until the queue stores them.

    With 0, every message above `inline_bytes_max` is written to a spool file as it arrives.
    """

    @classmethod
    def from_settings(cls, settings: ListenerSettings, limits: LimitsSettings, queue: QueueSettings) -> MailDataOptions:
        """Collect a listener's limits for messages."""
        return cls(
            settings.size_bytes_max,
            queue.inline_bytes_max,
            "normalise" if settings.protocol == "http" else settings.bare_newlines,
            line_bytes_max=limits.mail_line_bytes_max,
            header_bytes_max=limits.header_bytes_max,
            header_fields_max=limits.header_fields_max,
            hops_max=limits.hops_max,
            kept_bytes_max=KEPT_BYTES_MAX,
        )


def check_header(header: bytes, options: MailDataOptions) -> Reply | None:
    """Return the refusal if a header is too large, has too many fields or shows a loop (RFC 5321 section 6.3)."""
    if len(header) > options.header_bytes_max:
        return HEADER_TOO_LARGE
    lines_max = header.count(b"\n") + 1
    if lines_max <= options.header_fields_max and lines_max < options.hops_max:  # too few lines to reach a limit
        return None
    names = _FIELD.findall(header.lower())
    if len(names) > options.header_fields_max:
        return TOO_MANY_FIELDS
    return LOOPING if names.count(b"received") >= options.hops_max else None


class MailDataWriter:
    """Checks one incoming message against the limits, and collects it in memory or in a spool file.

    Call `feed` for each piece, then `finish` or `abort`. Call `close` once the queue has the data. If
    `edit` is given, the header is repaired, and gets the fields that `edit` returns. `header_filter` comes after that.
    """

    def __init__(
        self,
        options: MailDataOptions,
        begin_spool: Callable[[], SpoolWriter],
        memory: ReceiveMemory,
        conversion: BdatConversion | None = None,
        edit: Edit | None = None,
        header_filter: HeaderFilter | None = None,
    ) -> None:
        self._options = options
        self._begin_spool = begin_spool
        self._memory = memory
        self._conversion = conversion or LineEnds(repair=options.bare_newlines == "normalise")
        self._edit = edit
        self._header_filter = header_filter
        self._unedited = bytearray()
        self._header_so_far = bytearray()
        self._header: bytes | None = None
        """The first `HEADER_KEPT_MAX` bytes of the header; None until its end has arrived."""
        self._parts: list[bytes] = []
        self._taken_bytes = 0
        self._large = False
        """Whether this message's memory counts against the separate limit for large messages."""
        self.size_bytes = 0
        """Bytes received so far, including those after a refusal."""
        self._kept: weakref.ref[MailData] | None = None
        """The complete data of a large message in memory."""
        self._form = FormCheck(SEVEN_BIT, has_crlf_only=not isinstance(conversion, BinaryChunks))
        self._is_plain = True
        self._line_bytes = 0
        self._spool_writer: SpoolWriter | None = None
        self.refusal: Reply | None = None

    def feed(self, chunk: bytes) -> None:
        """Check and keep a piece of mail data. After a refusal, only count it."""
        if self._edit is not None:
            searched = max(0, len(self._unedited) - CRS_MAX - 1)
            self._unedited += chunk
            is_whole = EMPTY_LINE.search(self._unedited, searched) is not None
            if not is_whole and len(self._unedited) <= self._options.header_bytes_max:
                return
            chunk = self._repair_header(is_whole=is_whole)
        self._add(self._filter(self._conversion.feed(chunk)))

    def refuse(self, refusal: Reply) -> None:
        """Mark the message as refused and release its memory. If it was refused before, the earlier reply is kept."""
        if refusal in HEADER_REFUSALS and self._conversion.bare and self._options.bare_newlines == "refuse":
            refusal = BARE_NEWLINE  # the header only seems so long, because its end was not recognised
        self.refusal = self.refusal or refusal
        self.close()

    def finish(self) -> MailData | Reply | None:
        """Return the complete data or the refusal. If there is a spool file, return None: call `finish_file` then."""
        if self._edit is not None:
            self.feed(self._repair_header(is_whole=True))
        if rest := self._filter(self._conversion.finish(), is_last=True):
            self._add(rest)
        if self._conversion.bare and self._options.bare_newlines == "refuse":
            self.refuse(BARE_NEWLINE)
        if self._header is None:  # mail data without an empty line is all header
            header = bytes(self._header_so_far)
            self._header = header[:HEADER_KEPT_MAX]
            if refusal := check_header(header, self._options):
                self.refuse(refusal)
        if self._spool_writer is not None:
            return None
        if self.refusal is not None:
            return self.refusal
        data = MailData(self.size_bytes, b"".join(self._parts), None, self._header, *self._list_facts())
        self._parts.clear()
        self._kept = weakref.ref(data) if self._large else None
        return data

    async def finish_file(self) -> MailData | Reply:
        """Make the spool file durable and return the complete data, or delete the file and return the refusal."""
        if self.refusal is not None:
            await self.abort()
            return self.refusal
        assert self._spool_writer is not None
        writer = self._spool_writer
        self._spool_writer = None  # `abort` must not remove a file that an entry may name
        try:
            data = await writer.commit(self._header or b"")
        except StoreError as error:
            return _refuse(error)
        return MailData(data.size_bytes, None, data.path, data.header, *self._list_facts())

    async def abort(self) -> None:
        """Delete the message."""
        self.close()
        if self._spool_writer is not None:
            writer = self._spool_writer
            self._spool_writer = None
            await writer.abort()

    def close(self) -> None:
        """Release the memory of this message."""
        self._parts.clear()
        give_back = self._memory.give_back_large if self._large else self._memory.give_back
        if self._kept is not None and (data := self._kept()) is not None:  # an attempt may still be sending it
            weakref.finalize(data, give_back, self._taken_bytes).atexit = False
        else:
            give_back(self._taken_bytes)
        self._taken_bytes = 0
        self._kept = None

    def _list_facts(self) -> tuple[bool, bool]:
        """Return whether the complete data has no stuffed dots, and whether it is 7-bit text with short lines."""
        return not self._conversion.dots_count, self._is_plain and self._form.finish()

    def _filter(self, chunk: bytes, *, is_last: bool = False) -> bytes:
        return chunk if self._header_filter is None else self._header_filter.feed(chunk, is_last=is_last)

    def _repair_header(self, *, is_whole: bool) -> bytes:
        """Return the data that was held back, with its header repaired and edited, or refuse the message."""
        assert self._edit is not None
        text = bytes(self._unedited)
        edit = self._edit
        self._edit = None
        self._unedited.clear()
        if edit is mend_only:
            empty = EMPTY_LINE.search(text)
            if not _STRAY_CR.search(text, 0, empty.start() if empty else len(text)):
                return text
        try:
            header = read_header(text, is_whole=is_whole)
        except CannotRepair as error:
            self.refuse(Reply(550, str(error), "5.6.0") if is_whole else HEADER_TOO_LARGE)
            return text
        if self._options.bare_newlines == "refuse" and has_bare(text[: header.length]):
            self.refuse(BARE_NEWLINE)
        repaired = join_header(edit(header.fields)) + text[header.length :]
        return text if repaired == text + b"\r\n" else repaired  # a message without a body needs no empty line

    def _add(self, chunk: bytes) -> None:
        """Check a converted piece against the limits, and keep it in memory or in the spool file."""
        self.size_bytes += len(chunk)
        if self.refusal is not None or not chunk:
            return
        options = self._options
        refusal = None
        self._is_plain = self._is_plain and self._form.feed(chunk)
        if self.size_bytes - self._conversion.dots_count > options.size_bytes_max:  # RFC 1870 section 6
            refusal = TOO_LARGE
        elif self._header is None:
            refusal = self._collect_header(chunk)
        if refusal is None and options.line_bytes_max and self._overlong(chunk):
            refusal = LINE_TOO_LONG
        if refusal is not None:
            self.refuse(refusal)
        elif self._spool_writer is None and self._reserve_memory(len(chunk)):
            self._parts.append(chunk)
            if len(self._parts) > PARTS_MAX:
                self._parts = [b"".join(self._parts)]
        else:
            self._write_to_file(chunk)

    def _collect_header(self, chunk: bytes) -> Reply | None:
        """Add a piece to the header. Once the header is complete or too large, check it and return any refusal."""
        so_far = self._header_so_far
        searched = max(0, len(so_far) - 2)
        so_far += chunk
        end = find_header_end(so_far, searched)
        if not end and len(so_far) <= self._options.header_bytes_max:
            return None
        header = bytes(so_far[:end] if end else so_far)
        so_far.clear()
        self._header = header[:HEADER_KEPT_MAX]
        return check_header(header, self._options)

    def _overlong(self, chunk: bytes) -> bool:
        """Return True if the chunk makes a line longer than allowed, counting its CRLF."""
        bytes_max = self._options.line_bytes_max
        first_end = chunk.find(b"\n") + 1
        self._line_bytes += first_end or len(chunk)  # the rest of the line that earlier chunks have begun
        if not first_end or self._line_bytes > bytes_max:
            return self._line_bytes > bytes_max
        self._line_bytes = len(chunk) - skip_short_lines(chunk, bytes_max - 1, b"\n")
        return self._line_bytes >= bytes_max

    def _reserve_memory(self, size_bytes: int) -> bool:
        """Reserve memory for another piece. Return False if the message has to go to a spool file."""
        options = self._options
        memory = self._memory
        if self.size_bytes <= options.inline_bytes_max:
            is_reserved = memory.take(size_bytes)
        elif self.size_bytes > options.kept_bytes_max:
            return False
        elif self._large:
            is_reserved = memory.take_large(size_bytes)
        else:  # the message has just become large, so its earlier pieces move to the limit for large messages
            is_reserved = memory.take_large(self._taken_bytes + size_bytes)
            if is_reserved:
                self._large = True
                memory.give_back(self._taken_bytes)
        if is_reserved:
            self._taken_bytes += size_bytes
        return is_reserved

    def _write_to_file(self, chunk: bytes) -> None:
        """Append a piece to the spool file. The first call creates the file and moves the earlier pieces there."""
        try:
            if self._spool_writer is None:
                self._spool_writer = self._begin_spool()
            for part in (*self._parts, chunk):
                self._spool_writer.write(part)
        except StoreError as error:
            self.refusal = _refuse(error)
        self.close()


def _refuse(error: StoreError) -> Reply:
    """Log the failure of a spool file, and return the reply for the client."""
    # Event spool.failed: Incoming mail data could not be written to disk, so the message was not accepted.
    log.error("spool.failed", reason=str(error))
    return NO_SPACE if isinstance(error, StoreFull) else LOCAL_ERROR
