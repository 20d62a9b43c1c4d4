"""Repairs the header of submitted mail in the same way for SMTP, HTTP and `sendmail` (RFC 6409 section 8).

A header that is well formed and complete keeps every byte. The header ends at the first line that is not a field. A CR
within a field becomes a blank, so that text from a web form cannot add a field. `smtp_edge.base.smtp.line_ends` repairs
the body. `HeaderFilter` makes the few changes that all mail needs, and leaves every other byte alone.

The text may be dot-stuffed: no line is changed at its start, so no repair can make a line that ends the mail data.
"""

import os
import re
import time
from collections.abc import Sequence

from smtp_edge.base.smtp.headers.blind_copies import BLIND, remove_bcc
from smtp_edge.base.smtp.line_ends import LINE_END, end_lines
from smtp_edge.sinks.message.fields import LINE_BYTES_MAX, Field, Header

EMPTY_LINE = re.compile(rb"\n%b" % LINE_END)
"""Matches an empty line, with the LF before it."""
_NAME = rb"[!-9;-~]++[ \t]*+:"
_MAILBOX_LINE = rb">?From (?![ \t]*+:)\S*+(?:[ \t]++(?:Mon|Tue|Wed|Thu|Fri|Sat|Sun|\d).*+|[ \t\r]*+)\n"
"""Matches `From`, a sender, and a date or nothing (RFC 4155), but not a sentence that begins with that word."""
_PREFIX = re.compile(rb"(?:\xef\xbb\xbf)?(?:%b)?(?=[A-Za-z])(?=%b)" % (_MAILBOX_LINE, _NAME))
"""Matches a byte-order mark, and the line that begins a message in a mailbox file, if a field follows."""
_FIELDS = re.compile(rb"(?:%b.*+(?:\n[ \t].*+)*(?:\n|\Z))*" % _NAME)
_FIELD = re.compile(rb".*+(?:\n[ \t].*+)*\n")
_SPACED_NAME = re.compile(rb"^([!-9;-~]++)[ \t]++:", re.MULTILINE)
"""Matches a name with blanks before its colon (RFC 5322 section 4.5), at which many programs end the header."""
_SEPARATOR = re.compile(LINE_END)
_INDENTED = re.compile(rb"\.?[ \t]")
"""Matches the start of an indented line. The next server removes a leading dot (RFC 5321 section 4.5.2)."""
_EMPTY_ID = re.compile(rb"Message-ID[ \t]*+:\s*+(?:<\s*+>\s*+)?", re.IGNORECASE)
_CR_ONLY = re.compile(rb"\r\r[^\r\n]")
"""Matches the empty line of a message whose lines end in CR alone, and the start of its body."""
_STRANDED = re.compile(rb"\n(?:(?:Resent-)?Bcc|MIME-Version|Content-Transfer-Encoding)[ \t]*+:", re.IGNORECASE)
"""Matches the fields that must not become text: the recipients would see blind copies, or undecoded MIME."""
_RECIPIENTS = re.compile(rb"\n(?:Resent-)?(?:To|Cc)[ \t]*+:", re.IGNORECASE)
_ENDS_IN_RECIPIENTS = re.compile(
    rb"^(?:Resent-)?(?:To|Cc|Bcc)[ \t]*+:.*+(?:\n[ \t].*+)*+\n\Z", re.IGNORECASE | re.MULTILINE
)


class CannotRepair(ValueError):
    """Raised for a message that cannot be repaired without guessing. The text gives the cause to the client."""


class HeaderFilter:
    """Holds back the start of a client's mail data, and passes it on with these changes.

    An indented first line gets an empty line above it, so that it does not continue the node's Received field. If the
    client may relay (`is_own`), a byte-order mark or a mailbox's `From ` line before the first field is removed, since
    it would hide the header. With `removes_bcc`, so are Bcc and Resent-Bcc above the first empty line.

    The data must have its final line ends and stuffed dots, so that no change can make a line that ends it.
    """

    def __init__(self, header_bytes_max: int, *, is_own: bool, removes_bcc: bool = False) -> None:
        self._is_own = is_own
        self._removes_bcc = removes_bcc
        self._held_bytes_max = header_bytes_max if is_own else 1
        self._held: bytearray | None = bytearray()
        """The start of the data, or None once it has been passed on."""

    def feed(self, chunk: bytes, *, is_last: bool = False) -> bytes:
        """Take the next piece of the data, and return what can be passed on now."""
        held = self._held
        if held is None:
            return chunk
        searched = max(0, len(held) - 3)
        held += chunk
        end = find_header_end(held, searched)
        if not (end or is_last or len(held) > self._held_bytes_max):
            return b""
        self._held = None
        end = end or len(held)
        start = bytes(held[:end])
        if self._is_own and end <= self._held_bytes_max:  # a larger header is refused
            start = self._tidy(start)
        return separate_text(start) + held[end:]

    def _tidy(self, header: bytes) -> bytes:
        prefix = _PREFIX.match(header)
        header = header[prefix.end() if prefix else 0 :]
        return remove_bcc(header) if self._removes_bcc else header


def separate_text(start: bytes) -> bytes:
    """Return the start of a message, with an empty line above it if it would continue a field that is put before it."""
    return b"\r\n" + start if _INDENTED.match(start) else start


def find_header_end(data: bytes | bytearray, start: int = 0) -> int:
    """Return the size of the header with its empty line (RFC 5322 section 2.1), or 0 if there is no empty line.

    The search begins at `start`.
    """
    if data.startswith(b"\r\n"):
        return 2
    position = data.find(b"\n\r\n", start)
    return position + 3 if position >= 0 else 0


def read_header(text: bytes, *, is_whole: bool = True, names_recipients: bool = False) -> Header:
    """Return the fields of a submitted message, with CRLF, and the offset of its body in `text`. Raises CannotRepair.

    `is_whole` is False if the text was cut off before an empty line. The body must then begin well before the cut.
    `names_recipients` says that the recipients are taken from the header, so that To and Cc must not become text.
    """
    prefix = _PREFIX.match(text)
    start = prefix.end() if prefix else 0
    whole_fields = _FIELDS.match(text, start)
    end = whole_fields.end() if whole_fields else start
    if not is_whole and end + LINE_BYTES_MAX > len(text):
        raise CannotRepair("the header is too large")
    header = text[start:end]
    separator = _SEPARATOR.match(text, end)
    if not separator:
        empty = EMPTY_LINE.search(text, end)
        paragraph = text[end : empty.start() if empty else None]
        _check_stray_lines(header, paragraph, names_recipients=names_recipients)
    if _CR_ONLY.search(header):
        raise CannotRepair("the lines of the header end in CR alone")
    if header and not header.endswith(b"\n"):
        header += b"\n"
    fields = tuple(map(Field, _FIELD.findall(_SPACED_NAME.sub(rb"\1:", end_lines(header, b" ")))))
    return Header(fields, separator.end() if separator else end)


def _check_stray_lines(header: bytes, paragraph: bytes, *, names_recipients: bool) -> None:
    """Raise CannotRepair if it would do harm to treat `paragraph` as the beginning of the body.

    `paragraph` are the lines that follow the fields of `header` without an empty line in between.
    """
    if _STRANDED.search(paragraph) or (names_recipients and _RECIPIENTS.search(paragraph)):
        raise CannotRepair("a line in the middle of the header is not a field")
    first_line, _, _ = paragraph.partition(b"\n")
    if names_recipients and b"@" in first_line and _ENDS_IN_RECIPIENTS.search(header):
        raise CannotRepair("a line that continues the recipients must be indented")


def remove_blind(fields: Sequence[Field]) -> list[Field]:
    """Return the fields without Bcc and Resent-Bcc."""
    return [field for field in fields if not BLIND.match(field.raw)]


def add_missing(fields: Sequence[Field], author: str, domain: str, unique: str = "") -> list[Field]:
    """Return the fields with From, Date and Message-ID above them, as far as these are missing.

    An empty Message-ID is replaced. A new one is `<unique@domain>`, with a random `unique` unless one is given. Mail
    without an `author` is from MAILER-DAEMON, as in Postfix.
    """
    kept = [field for field in fields if not _EMPTY_ID.fullmatch(field.raw)]
    present = {field.raw.partition(b":")[0].rstrip().lower() for field in kept}
    added = []
    if b"from" not in present:
        added.append(f"From: {author or f'MAILER-DAEMON@{domain}'}")
    if b"date" not in present:  # Python leaves LC_TIME alone, so the names are English
        added.append(time.strftime("Date: %a, %d %b %Y %H:%M:%S %z"))
    if b"message-id" not in present:
        added.append(f"Message-ID: <{unique or os.urandom(16).hex()}@{domain}>")
    return [Field(f"{line}\r\n".encode("utf-8", "surrogateescape")) for line in added] + kept
