"""Removes Bcc and Resent-Bcc from a header, so that no recipient learns of the blind ones (RFC 5322 section 3.6.3)."""

import re

BLIND = re.compile(rb"(?:Resent-)?Bcc[ \t]*+:", re.IGNORECASE)
"""Matches the name of such a field."""
_BLIND_LINES = re.compile(rb"\r\n%b.*?(?=\r\n(?![ \t])|\Z)" % BLIND.pattern, re.IGNORECASE | re.DOTALL)
"""Matches a whole field, with the line end before it instead of its own."""


def remove_bcc(header: bytes) -> bytes:
    """Return a header, whose lines end in CRLF, without these fields."""
    return _BLIND_LINES.sub(b"", b"\r\n" + header)[2:] if b"bcc" in header.lower() else header
