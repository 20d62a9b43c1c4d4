"""Mail data by BDAT (RFC 3030): octets by count, converted to the dot-stuffed form in which the queue keeps mail.

    text      line ends are checked or repaired as for DATA (data_parser.py), then dots are stuffed; a last line without
              CRLF gets one, because DATA could not carry it otherwise
    binary    dots are stuffed after CRLF and nothing else changes, so removing them restores the original octets

CRLF.CRLF inside a chunk does not end the message: it is a line with a dot, and is stuffed like any other.
"""

from __future__ import annotations

from typing import Protocol

from smtp_edge.server.data.parser import LineEnds
from smtp_edge.smtp.dot_stuffing import DotStuffing


class BdatConversion(Protocol):
    """Converts the octets of chunks."""

    @property
    def bare(self) -> bool:
        """There was a bare CR or LF."""
        ...

    def feed(self, chunk: bytes) -> bytes:
        """Add octets; returns those that can be stored now."""
        ...

    def finish(self) -> bytes:
        """The message is complete; returns the rest."""
        ...


class TextChunks:
    """Converts chunks of 7-bit and 8-bit text to stored mail data."""

    def __init__(self, *, repair: bool) -> None:
        self._ends, self._dots = LineEnds(repair=repair, stuffed=False), DotStuffing()
        self._last = b""

    @property
    def bare(self) -> bool:
        """There was a bare CR or LF."""
        return self._ends.bare

    def feed(self, chunk: bytes) -> bytes:
        """The text that is certain so far, stuffed."""
        return self._give(self._ends.feed(chunk))

    def finish(self) -> bytes:
        """The rest, with a line end if it lacks one."""
        rest = self._give(self._ends.finish())
        return rest if self._last in (b"", b"\r\n") else rest + b"\r\n"

    def _give(self, text: bytes) -> bytes:
        self._last = (self._last + text[-2:])[-2:]
        return self._dots.feed(text)


class BinaryChunks:
    """BODY=BINARYMIME: anything at all."""

    def __init__(self) -> None:
        self._dots = DotStuffing()

    @property
    def bare(self) -> bool:
        """Binary data has no lines, and so no bare line ends."""
        return False

    def feed(self, chunk: bytes) -> bytes:
        """The octets, stuffed."""
        return self._dots.feed(chunk)

    def finish(self) -> bytes:
        """Nothing is held back."""
        return b""
