"""Adds, counts and removes the extra dot that SMTP puts before lines that begin with one (RFC 5321 section 4.5.2).

A line begins after CRLF and at the very start of mail data, also where a CRLF is cut in two by chunks.
"""

DOT = b"."
"""Searched for first, because Base64 has none, and one byte is found ten times faster than three."""
DOT_LINE = b"\r\n."
"""The start of a line that begins with a dot."""


def is_stuffed(whole: bytes) -> bool:
    """Return True if mail data ends in CRLF and has no line that DATA would take for its end."""
    return whole.endswith(b"\r\n") and not whole.startswith(b".\r\n") and b"\r\n.\r\n" not in whole


def unstuff(whole: bytes) -> bytes:
    """Remove the dot from each line of complete mail data that begins with one."""
    return _replace_dots(whole, b"\r\n").removeprefix(b".")


def unstuff_piece(before: bytes, piece: bytes) -> bytes:
    """Remove the stuffed dots from a piece of mail data. `before` has the two bytes that precede it, if any."""
    return _replace_dots((b"\r\n" + before)[-2:] + piece, b"\r\n")[2:]


def _replace_dots(chunk: bytes, start: bytes) -> bytes:
    return chunk.replace(DOT_LINE, start) if DOT in chunk else chunk


class DotStuffing:
    """Doubles each dot that begins a line, in mail data that arrives in chunks. `dots_count` counts the added dots."""

    def __init__(self) -> None:
        self.dots_count = 0
        self._tail = b"\r\n"

    def feed(self, chunk: bytes) -> bytes:
        """Return the next chunk with its dots stuffed. A CRLF may be split between two chunks."""
        joined = self._tail + chunk
        stuffed = _replace_dots(joined, b"\r\n..")[len(self._tail) :]
        self._tail = joined[-2:]
        self.dots_count += len(stuffed) - len(chunk)
        return stuffed


class DotCount:
    """Counts the dots that SMTP dot-stuffing has added to mail data that arrives in chunks."""

    def __init__(self) -> None:
        self.count = 0
        self._tail = b"\r\n"

    def feed(self, chunk: bytes) -> None:
        """Count the stuffed dots in the next chunk of mail data."""
        if DOT in chunk:
            self.count += chunk.count(DOT_LINE) + (self._tail + chunk[:2]).count(DOT_LINE)
        self._tail = (self._tail + chunk[-2:])[-2:]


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
        out = joined[:end]
        self._kept = joined[end:]
        return self._give(_replace_dots(out, b"\r\n"))

    def finish(self) -> bytes:
        """Return the bytes that were held back, at the end of the data."""
        out = self._kept
        self._kept = b""
        return self._give(out)

    def _give(self, out: bytes) -> bytes:
        """Remove the imaginary line end from the first data."""
        skipped = min(self._imaginary_bytes, len(out))
        self._imaginary_bytes -= skipped
        return out[skipped:]
