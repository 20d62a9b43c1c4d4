"""Extracts the content from an S/MIME message that embeds the content in its signature (opaque signing).

The format is CMS SignedData (RFC 5652 section 5) in DER or BER. Lengths may be indefinite and the content may be split
into pieces, as streaming writers produce it. The signature is not verified.
"""

from dataclasses import dataclass

SIGNED_DATA = bytes.fromhex("2a864886f70d010702")
DATA = bytes.fromhex("2a864886f70d010701")
DEPTH_MAX = 16
VALUES_MAX = 100_000
_OID = 0x06
"""The tag of an object identifier (X.690)."""
_OCTETS = 0x04
"""The tag of a string of octets."""
_SEQUENCE = 0x30
"""The tag of a sequence."""
_EXPLICIT = 0xA0
"""The tag `[0]`, which CMS wraps around content."""
_CONSTRUCTED = 0x20
"""The bit of a tag which says that the value consists of other values."""
_LONG_LENGTH = 0x80
"""A length octet above this says how many octets of length follow. Exactly this value means an indefinite length."""


@dataclass(frozen=True, slots=True)
class Value:
    """One ASN.1 value that was parsed from BER data."""

    tag: int
    """The value's ASN.1 identifier octet: its class, the bit that marks a constructed value, and the tag number."""
    primitive: bytes = b""
    parts: tuple[Value, ...] = ()


def read_signed_content(ber: bytes) -> bytes:
    """Return the MIME entity inside SignedData. Raises ValueError if there is none."""
    outer, _ = _Reader(ber).read(0, len(ber), DEPTH_MAX)
    kind, signed = _parts(outer, _SEQUENCE, 2)
    if (kind.tag, kind.primitive) != (_OID, SIGNED_DATA):
        raise ValueError("it is not SignedData")
    encapsulated = _parts(_parts(signed, _EXPLICIT, 1)[0], _SEQUENCE, 3)[2]
    kind, content = _parts(encapsulated, _SEQUENCE, 2)
    if (kind.tag, kind.primitive) != (_OID, DATA):
        raise ValueError("what was signed is not a MIME entity")
    return b"".join(_octets(_parts(content, _EXPLICIT, 1)[0]))


def _parts(value: Value, tag: int, count_min: int) -> tuple[Value, ...]:
    """Return the parts of a constructed value. Raises ValueError if it has another tag, or too few parts."""
    if value.tag != tag or len(value.parts) < count_min:
        raise ValueError("it is not SignedData with its content")
    return value.parts


def _octets(value: Value) -> list[bytes]:
    """Return the pieces of a string of octets, which BER may split and nest. Raises ValueError for another type."""
    if value.tag & ~_CONSTRUCTED != _OCTETS:
        raise ValueError("what was signed is not a string of octets")
    if value.tag & _CONSTRUCTED:
        return [piece for part in value.parts for piece in _octets(part)]
    return [value.primitive]


class _Reader:
    def __init__(self, ber: bytes) -> None:
        self._ber = ber
        self._count = 0

    def read(self, at: int, limit: int, depth: int) -> tuple[Value, int]:
        """Parse the value at offset `at`, and return it with the offset of the next one. Raises ValueError."""
        self._count += 1
        if depth < 0 or self._count > VALUES_MAX or at + 2 > limit:
            raise ValueError("it is damaged, or too deep")
        tag = self._ber[at]
        if tag & 0x1F == 0x1F:
            raise ValueError("it has a tag that CMS does not use")
        at, end = self._read_length(at + 1)
        if (end or at) > limit:
            raise ValueError("it is cut off")
        if tag & _CONSTRUCTED:
            return self._read_parts(tag, at, end, limit, depth)
        if end is None:
            raise ValueError("it is cut off")
        return Value(tag, self._ber[at:end]), end

    def _read_length(self, at: int) -> tuple[int, int | None]:
        """Parse the length at offset `at`, and return where the content begins and ends. An indefinite end is None."""
        length = self._ber[at]
        start = at + 1
        if length == _LONG_LENGTH:
            return start, None
        if length > _LONG_LENGTH:
            start += length - _LONG_LENGTH
            length = int.from_bytes(self._ber[at + 1 : start])
        return start, start + length

    def _read_parts(self, tag: int, at: int, end: int | None, limit: int, depth: int) -> tuple[Value, int]:
        """Parse the content of a constructed value, which lasts to `end`, or without one to a pair of zero octets."""
        parts: list[Value] = []
        while at != end:
            if end is None and self._ber[at : at + 2] == b"\0\0":
                return Value(tag, parts=tuple(parts)), at + 2
            part, at = self.read(at, limit if end is None else end, depth - 1)
            parts.append(part)
        return Value(tag, parts=tuple(parts)), at
