"""Finds the end of mail data, and converts DATA and BDAT input to the dot-stuffed form in which mail is stored.

Only CRLF.CRLF ends the data of DATA (RFC 5321 section 4.1.1.4; CVE-2023-51764).

Each step processes all data that has arrived, not one line. The data stays dot-stuffed. A bare CR or LF never ends a
message: it is refused, or replaced by CRLF with its dots stuffed again, so that no later server can read one message as
two (SMTP smuggling).
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from io import IncrementalNewlineDecoder

from smtp_edge.base.smtp.dot_stuffing import DOT_LINE, DotStuffing

END = LONE_DOT = b"\r\n.\r\n"
HELD_MAX = len(END) - 1
"""Most bytes at the end of received data that are held back, because they may begin the final CRLF.CRLF."""
_BARE = re.compile(rb"(?:(?<!\r)\n|\r(?!\n))(\.?)")
_BARE_RAW = re.compile(rb"(?:(?<!\r)\n|\r(?!\n))")


class DataReader:
    """Finds the final dot in the input after a DATA command, and separates the message from later commands."""

    def __init__(self) -> None:
        # A CRLF in front makes a lone dot on the first line an ordinary end.
        self._held, self._skip = b"\r\n", 2
        self.rest: bytes | None = None
        """The bytes after the final dot; None until it has arrived."""

    def feed(self, chunk: bytes | bytearray) -> bytes:
        """Add received bytes and return the mail data among them, up to and including the CRLF before the final dot."""
        joined = self._held + chunk
        end = find_end(joined)
        if end >= 0:
            self.rest = joined[end + len(END) :]
            data, self._held = joined[: end + 2], b""
        else:
            cut = max(0, len(joined) - HELD_MAX)
            data, self._held = joined[:cut], joined[cut:]
        if self._skip and data:
            skipped, self._skip = min(self._skip, len(data)), max(0, self._skip - len(data))
            return data[skipped:]
        return data


@dataclass(slots=True)
class LineEnds:
    """Checks or repairs the line ends of data that arrives in chunks. `bare` is True once a bare CR or LF was seen.

    With `stuffed`, the data has doubled dots (DATA), and a repair keeps it correctly stuffed. BDAT data has none yet.
    """

    repair: bool
    stuffed: bool = True
    bare: bool = False
    _carry: bytes = b""
    _tail: bytes = b"\r\n"
    """The last bytes of the previous output, kept to detect a lone dot whose line spans two chunks."""

    def feed(self, chunk: bytes) -> bytes:
        """Return the chunk as it may be stored. A trailing CR or LF is held back until the next byte is known."""
        if self._carry:
            chunk = self._carry + chunk
            self._carry = b""
        if chunk.endswith((b"\r", b"\n")) and not chunk.endswith(b"\r\n"):
            chunk, self._carry = chunk[:-1], chunk[-1:]
        if has_bare(chunk):
            self.bare = True
            if self.repair:
                chunk = _BARE.sub(_as_crlf, chunk) if self.stuffed else _BARE_RAW.sub(b"\r\n", chunk)
        return self._stuff(chunk) if self.repair and self.stuffed else chunk

    def finish(self) -> bytes:
        """Return the bytes that were held back, at the end of the data."""
        rest, self._carry = self._carry, b""
        if not rest:
            return b""
        self.bare = True
        if not self.repair:
            return rest
        return self._stuff(b"\r\n") if self.stuffed else b"\r\n"

    def _stuff(self, chunk: bytes) -> bytes:
        """Double a dot that the repair of bare line ends has left alone on a line, so that it cannot end the data."""
        joined = self._tail + chunk
        while LONE_DOT in joined:
            joined = joined.replace(LONE_DOT, b"\r\n..\r\n")
        stuffed = joined[len(self._tail) :]
        self._tail = joined[-4:]
        return stuffed


def has_bare(chunk: bytes) -> bool:
    """Return True if a chunk has a bare CR or LF. The chunk must not begin or end in the middle of a CRLF.

    This uses `IncrementalNewlineDecoder`, which finds all kinds of line ends in one pass and is the fastest way in the
    standard library.
    """
    decoder = IncrementalNewlineDecoder(None, translate=False)
    decoder.decode(chunk.decode("latin-1"), final=True)
    return decoder.newlines not in (None, "\r\n")


def find_end(joined: bytes) -> int:
    """Return the index of the first CRLF.CRLF, or -1.

    The search runs backwards, which is faster: in most segments no line begins with a dot, or only the last one.
    """
    last = joined.rfind(DOT_LINE)
    if last < 0:
        return -1
    if joined.rfind(DOT_LINE, 0, last) >= 0:
        return joined.find(END)
    return last if joined.startswith(END, last) else -1


def _as_crlf(match: re.Match[bytes]) -> bytes:
    return b"\r\n.." if match.group(1) else b"\r\n"


class TextChunks:
    """Converts chunks of 7-bit and 8-bit text. Line ends are checked or repaired as for DATA, then dots are stuffed."""

    def __init__(self, *, repair: bool) -> None:
        self._line_ends, self._dot_stuffing = LineEnds(repair=repair, stuffed=False), DotStuffing()
        self._last = b""

    @property
    def bare(self) -> bool:
        """True if the data had a bare CR or LF."""
        return self._line_ends.bare

    def feed(self, chunk: bytes) -> bytes:
        """Add octets and return the stuffed text that can be stored now."""
        return self._give(self._line_ends.feed(chunk))

    def finish(self) -> bytes:
        """Return the text that was held back. A last line without CRLF gets one, because DATA could not carry it."""
        rest = self._give(self._line_ends.finish())
        return rest if self._last in (b"", b"\r\n") else rest + b"\r\n"

    def _give(self, text: bytes) -> bytes:
        self._last = (self._last + text[-2:])[-2:]
        return self._dot_stuffing.feed(text)


class BinaryChunks(DotStuffing):
    """Converts chunks of BODY=BINARYMIME. Only dots after CRLF are doubled, so unstuffing restores every octet."""

    bare = False
    """CR and LF may occur alone in binary data."""

    def finish(self) -> bytes:
        """Return no octets, because none are held back."""
        return b""


BdatConversion = TextChunks | BinaryChunks
"""Converts the octets of BDAT chunks to the dot-stuffed form in which the queue keeps mail.

CRLF.CRLF inside a chunk does not end the message: it is a line with a dot, and is stuffed like any other.
"""
