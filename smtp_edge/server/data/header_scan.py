"""Measures the header of a message while it arrives: its first bytes, its size, the number of fields. Pure.

A header ends at the first empty line (RFC 5322 section 2.1). Mail data without an empty line is all
header, and the limits for headers apply to it. Nothing is parsed or changed.
"""

from __future__ import annotations

import re

from smtp_edge.envelope import HEADER_KEPT_MAX

_FIELD = re.compile(rb"^([!-9;-~]+)[ \t]*:", re.MULTILINE)


class HeaderScan:
    """Measures one header."""

    def __init__(self, *, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self.kept = b""
        """The header with its empty line, at most `HEADER_KEPT_MAX` bytes of it."""
        self._line = b""
        """The incomplete last line."""
        self.done = False
        self.size_bytes = 0
        self.fields_count = 0
        self.hops_count = 0

    @property
    def too_large(self) -> bool:
        """The header exceeds `bytes_max`; counting has stopped."""
        return self.size_bytes > self._bytes_max

    def feed(self, chunk: bytes) -> None:
        """Add mail data."""
        if self.done:
            return
        lines = self._line + chunk  # the first of them begins a line
        found = lines.find(b"\n\r\n")
        end = 2 if lines.startswith(b"\r\n") else found + 3 if found >= 0 else 0
        if end:
            self._take(lines[:end])
            self._line, self.done = b"", True
        else:
            cut = lines.rfind(b"\n") + 1
            if cut:
                self._take(lines[:cut])
            self._line = lines[cut:]
        if self.size_bytes + len(self._line) > self._bytes_max:
            self.size_bytes += len(self._line)
            self._line, self.done = b"", True

    def finish(self) -> None:
        """The mail data is complete."""
        if self._line:
            self._take(self._line)
        self._line, self.done = b"", True

    def _take(self, lines: bytes) -> None:
        """Complete lines."""
        self.size_bytes += len(lines)
        self.kept += lines[: HEADER_KEPT_MAX - len(self.kept)]
        names = _FIELD.findall(lines)
        self.fields_count += len(names)
        self.hops_count += list(map(bytes.lower, names)).count(b"received")
