"""Adds, counts and removes the extra dot that SMTP puts before lines that begin with one (RFC 5321 section 4.5.2).

A line begins after CRLF and at the very start of mail data, also where a CRLF is cut in two by chunks.
"""

from __future__ import annotations

DOT_LINE = b"\r\n."
"""The start of a line that begins with a dot. Most data has none, which `rfind` shows faster than `find` or `count`."""


def is_stuffed(whole: bytes) -> bool:
    """Return True if mail data ends in CRLF and has no line that DATA would take for its end."""
    return whole.endswith(b"\r\n") and not whole.startswith(b".\r\n") and whole.rfind(b"\r\n.\r\n") < 0


def unstuff(whole: bytes) -> bytes:
    """Remove the dot from each line of complete mail data that begins with one."""
    return (whole.replace(DOT_LINE, b"\r\n") if whole.rfind(DOT_LINE) >= 0 else whole).removeprefix(b".")


class DotStuffing:
    """Doubles each dot that begins a line, in mail data that arrives in chunks."""

    def __init__(self) -> None:
        self._tail = b"\r\n"

    def feed(self, chunk: bytes) -> bytes:
        """Return the next chunk with its dots stuffed. A CRLF may be split between two chunks."""
        joined = self._tail + chunk
        skip = len(self._tail)
        self._tail = joined[-2:]
        return joined.replace(DOT_LINE, b"\r\n..")[skip:]


class DotCount:
    """Counts the dots that SMTP dot-stuffing has added to mail data that arrives in chunks."""

    def __init__(self) -> None:
        self.count = 0
        self._tail = b"\r\n"

    def feed(self, chunk: bytes) -> None:
        """Count the stuffed dots in the next chunk of mail data."""
        self.count += self.peek(chunk)
        self._tail = (self._tail + chunk[-2:])[-2:]

    def peek(self, chunk: bytes) -> int:
        """Return the number of stuffed dots that `feed` would count in a chunk."""
        within = chunk.count(DOT_LINE) if chunk.rfind(DOT_LINE) >= 0 else 0
        return within + (self._tail + chunk[:2]).count(DOT_LINE)


class Unstuff:
    """Removes the leading dot from each line of data that arrives in chunks (RFC 5321 section 4.5.2)."""

    def __init__(self) -> None:
        self._kept = b"\r\n"
        """A line end whose next byte is not known yet. The data begins with an imaginary one, which is not returned."""
        self._imaginary_bytes = 2

    def feed(self, chunk: bytes) -> bytes:
        """Return the next chunk without its stuffed dots. A trailing line end is held back until the next call."""
        joined = self._kept + chunk
        keep = 2 if joined.endswith(b"\r\n") else int(joined.endswith(b"\r"))
        end = len(joined) - keep
        out, self._kept = joined[:end], joined[end:]
        return self._give(out)

    def finish(self) -> bytes:
        """Return the bytes that were held back, at the end of the data."""
        out, self._kept = self._kept, b""
        return self._give(out)

    def _give(self, out: bytes) -> bytes:
        out = out.replace(DOT_LINE, b"\r\n")
        skipped = min(self._imaginary_bytes, len(out))
        self._imaginary_bytes -= skipped
        return out[skipped:]
