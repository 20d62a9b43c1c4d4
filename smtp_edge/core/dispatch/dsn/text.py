"""Encodes text and addresses for a bounce, so that text from clients and servers cannot break its lines or fields.

The encodings are those of RFC 3461 and RFC 6533.
"""

import re
from collections.abc import Sequence

from smtp_edge.base.smtp.address import encode_utf8_address
from smtp_edge.base.smtp.dot_stuffing import DotStuffing
from smtp_edge.base.smtp.mime.conversion import ANY_TEXT, Capabilities
from smtp_edge.base.smtp.mime.header_encoding import guess_charset
from smtp_edge.base.smtp.mime.transfer_encoding import encode_base64, encode_quoted_printable
from smtp_edge.base.smtp.views import split_pieces

LINE_BYTES_MAX = 990
"""The length in bytes at which a line of a bounce is cut, to stay below the 998 octets that RFC 5322 allows."""

_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029]+")
_XTEXT = re.compile(r"\+([0-9A-F]{2})")


def one_line(text: str) -> str:
    """Replace control characters and line ends by blanks, so that foreign text cannot begin a new field."""
    return _CONTROL.sub(" ", text).strip()


def to_ascii(text: str) -> str:
    """Return the text as one line, with `?` for each character beyond ASCII."""
    return one_line(text).encode("ascii", "replace").decode()


def decode_xtext(text: str) -> str:
    """Decode xtext (RFC 3461 section 4), in which `+2B` is a plus sign. Invalid escapes are left as they are."""
    return _XTEXT.sub(lambda match: chr(int(match[1], 16)), text)


def spell_address(kind: str, address: str, utf8: bool) -> str:
    """Return an address of type `rfc822` or `utf-8` as a bounce may contain it, which is in UTF-8 if `utf8` is set."""
    if utf8:
        return one_line(address)
    return encode_utf8_address(address) if kind.lower() == "utf-8" and not address.isascii() else to_ascii(address)


def declare_encoding(ascii_only: bool) -> list[str]:
    """Return the Content-Transfer-Encoding field for 8-bit content, or no field for ASCII."""
    return [] if ascii_only else ["Content-Transfer-Encoding: 8bit"]


def encode_part(kind: str, text: bytes) -> bytes:
    """Return a dot-stuffed MIME part with its header and a final CRLF, with a transfer encoding if necessary.

    8-bit parts of the types message/global and message/global-headers stay so if their lines allow it (RFC 6533).
    """
    international = kind.startswith("message/global")
    has_charset = not international and (kind == "text/plain" or not text.isascii())
    charset = f"; charset={guess_charset(split_pieces(text))}" if has_charset else ""
    pieces = split_pieces(text)
    fields = [f"Content-Type: {kind}{charset}"]
    if not ANY_TEXT.take(text):  # quoted-printable would pass a bare CR or LF on
        fields = [*fields, "Content-Transfer-Encoding: base64"]
        pieces = encode_base64(pieces)
    elif not Capabilities(eight_bit=international).take(text):
        fields = [*fields, "Content-Transfer-Encoding: quoted-printable"]
        pieces = encode_quoted_printable(pieces)
    elif not text.isascii():
        fields += declare_encoding(ascii_only=False)
    return b"".join([encode_lines([*fields, ""]), *map(DotStuffing().feed, pieces), b"\r\n"])


def encode_lines(lines: Sequence[str]) -> bytes:
    """Join lines with CRLF, dot-stuff them, and cut those that are too long."""
    return b"".join(_encode_line(line) for line in lines)


def _encode_line(line: str) -> bytes:
    encoded = line.encode("utf-8", "replace")
    if len(encoded) > LINE_BYTES_MAX:
        encoded = encoded[:LINE_BYTES_MAX].decode("utf-8", "ignore").encode()
    return (b"." if encoded.startswith(b".") else b"") + encoded + b"\r\n"
