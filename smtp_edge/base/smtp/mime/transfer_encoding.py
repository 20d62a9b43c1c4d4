"""Encodes and decodes the bodies of MIME parts as quoted-printable and base64 (RFC 2045 section 6).

Bodies are handled in pieces (see `views`).
"""

import base64
import binascii
import copy
import re
import string
from collections.abc import Iterable, Iterator
lazy from email.message import Message

from smtp_edge.base.smtp.line_ends import skip_short_lines

ENCODED_LINE_BYTES_MAX = 76
SOFT_BREAK = b"=\r\n"

_NOT_BASE64 = bytes(set(range(256)) - set(f"{string.ascii_letters}{string.digits}+/=".encode()))
_PADDING = re.compile(rb"=+")
_OVERLONG_LINE = re.compile(rb"\n[^\r]{%d,}" % (ENCODED_LINE_BYTES_MAX + 1))
_ESCAPED_STARTS = ((b"\n.", b"\n=2E"), (b"\nFrom ", b"\n=46rom "), (b"\n--", b"\n=2D-"))
"""The beginnings of lines that are escaped, because SMTP, mbox files or MIME boundaries give them a meaning."""


def encode_quoted_printable(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Encode text with CRLF line ends. Each result ends in CRLF, which is a soft line break if its piece has none."""
    for piece in filter(None, pieces):
        ended = piece.endswith(b"\r\n")
        encoded = binascii.b2a_qp(piece if ended else piece + b"\r\n", istext=True)
        encoded = _escape_starts(b"\n" + (encoded if ended else encoded[:-2] + SOFT_BREAK))[1:]
        short_bytes = skip_short_lines(encoded, ENCODED_LINE_BYTES_MAX)
        yield encoded[:short_bytes] + _OVERLONG_LINE.sub(_break_line, b"\n" + encoded[short_bytes:])[1:]


def decode_quoted_printable(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Decode quoted-printable text. An escape may be split between two pieces."""
    rest = b""
    for piece in pieces:
        text = rest + piece
        cut = text.find(b"=", max(0, len(text) - 2))
        if cut < 0:
            cut = len(text)
        rest = text[cut:]
        yield binascii.a2b_qp(text[:cut])
    yield binascii.a2b_qp(rest)


def encode_base64(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Encode data as lines of base64."""
    for piece in _align(pieces, 57):
        yield base64.encodebytes(piece).replace(b"\n", b"\r\n")


def decode_base64(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Decode base64 text. Characters outside its alphabet are dropped, and padding may be missing.

    Decoding begins anew after padding, because some programs encode a text bit by bit.
    """
    rest = b""
    for piece in pieces:
        *padded, digits = _PADDING.split(rest + piece.translate(None, _NOT_BASE64))
        end = len(digits) - len(digits) % 4
        rest = digits[end:]
        yield b"".join(map(_decode_digits, (*padded, digits[:end])))
    yield _decode_digits(rest)


def has_inner_padding(text: bytes) -> bool:
    """Return True if base64 text goes on after padding. Mail programs differ in how much of it they show."""
    return b"=" in text.translate(None, _NOT_BASE64).rstrip(b"=")


def decode_part(part: Message) -> bytes:
    """Return the body of a part without its transfer encoding. A multipart has none."""
    is_base64 = str(part.get("content-transfer-encoding", "")).strip().lower() == "base64"
    if is_base64:
        part = copy.copy(part)
        del part["content-transfer-encoding"]  # the library then returns the bytes as they are
    body = part.get_payload(decode=True)
    if not isinstance(body, bytes):
        return b""
    return b"".join(decode_base64([body])) if is_base64 else body


def rewrap_base64(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Break base64 text into lines of the usual length, and drop the characters that decoders ignore."""
    width = ENCODED_LINE_BYTES_MAX
    for piece in _align((piece.translate(None, _NOT_BASE64) for piece in pieces), width):
        yield b"".join(piece[start : start + width] + b"\r\n" for start in range(0, len(piece), width))


def _decode_digits(digits: bytes) -> bytes:
    whole = digits[:-1] if len(digits) % 4 == 1 else digits  # a single digit is less than a byte
    return binascii.a2b_base64(whole + b"=" * (-len(whole) % 4))


def _align(pieces: Iterable[bytes], unit: int) -> Iterator[bytes]:
    """Yield the same bytes in pieces whose sizes, except the last, are multiples of `unit`."""
    rest = b""
    for piece in pieces:
        data = rest + piece
        end = len(data) - len(data) % unit
        yield data[:end]
        rest = data[end:]
    yield rest


def _escape_starts(lines: bytes) -> bytes:
    for start, escaped in _ESCAPED_STARTS:
        lines = lines.replace(start, escaped)
    return lines


def _break_line(match: re.Match[bytes]) -> bytes:
    """Break a line of quoted-printable text in its middle, but not inside an escape."""
    line = match[0]
    middle = len(line) // 2
    escape = line.find(b"=", middle - 2, middle)
    cut = middle if escape < 0 else escape
    return _escape_starts(line[:cut] + SOFT_BREAK + line[cut:])
