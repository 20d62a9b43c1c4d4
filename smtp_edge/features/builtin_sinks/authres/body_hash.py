"""Computes the body hashes of DKIM signatures in constant memory (RFC 6376 sections 3.4.3 to 3.4.5).

The `simple` form ignores empty lines at the end of a body. The `relaxed` form also reduces runs of whitespace to one
space and removes whitespace at the end of a line. The tag `l=` limits the number of octets that are hashed.
"""

import hashlib
import re
from dataclasses import dataclass

_BLANKS = re.compile(rb"   *")
"""Matches two or more blanks. Both are literal, so that the search does not stop at each single blank."""


@dataclass(frozen=True, slots=True)
class BodyHashParameters:
    """How a signature hashes the body: the canonical form and the length limit."""

    relaxed: bool
    length: int | None = None
    """The number of octets to hash, or None to hash the whole body."""


class BodyHash:
    """Computes the DKIM hash of a body that arrives in chunks."""

    def __init__(self, key: BodyHashParameters) -> None:
        self._key = key
        self._digest = hashlib.sha256()
        self._tail = b""
        """Trailing whitespace or a CR that is held back because its meaning depends on the next chunk."""
        self.size_bytes = 0
        """The size of the canonical body so far, including octets beyond the length limit."""
        self._before_line_ends = self._digest.copy(), 0
        """The hash and size without the trailing line ends, which DKIM ignores unless more content follows."""

    def feed(self, piece: bytes) -> None:
        """Add the next chunk of the body to the hash."""
        text = self._tail + piece
        if self._key.relaxed and (b" " in text or b"\t" in text):  # base64 has neither, which is quickly seen
            text = text.replace(b"\t", b" ")
            if b"  " in text:  # this search is twice as fast as that of the pattern
                text = _BLANKS.sub(b" ", text)
            text = text.replace(b" \r\n", b"\r\n")
        kept = len(text)
        if text.endswith(b"\r"):
            kept -= 1
        if self._key.relaxed and text.endswith(b" ", 0, kept):
            kept -= 1
        self._tail = text[kept:]
        text = text[:kept]
        end = len(text.rstrip(b"\r\n"))
        end += len(text[end:].replace(b"\r\n", b"\0\0").rstrip(b"\0"))  # where the trailing CRLFs begin
        if end:
            self._hash(text[:end])
            self._before_line_ends = self._digest.copy(), self.size_bytes
        self._hash(text[end:])

    def finish(self) -> bytes:
        """Return the SHA-256 digest of the body. Call this only once."""
        rest = self._tail.replace(b" ", b"") if self._key.relaxed else self._tail
        if rest:
            self._hash(rest)
        else:
            self._digest, self.size_bytes = self._before_line_ends
        if self.size_bytes or not self._key.relaxed:
            self._hash(b"\r\n")
        return self._digest.digest()

    def _hash(self, text: bytes) -> None:
        if self._key.length is None:
            self._digest.update(text)
        elif self.size_bytes < self._key.length:
            self._digest.update(text[: self._key.length - self.size_bytes])
        self.size_bytes += len(text)


@dataclass(frozen=True, slots=True)
class BodyDigest:
    """The finished hash of a message body, with the body's size."""

    digest: bytes
    size_bytes: int
    """The size of the body in its canonical form."""
