"""Converts a message for a server that lacks 8BITMIME or SMTPUTF8, or refuses lines above 998 octets. Pure.

    what the server refuses            what it gets instead
    8-bit text                         quoted-printable (RFC 6152 section 3)
    other 8-bit or binary parts        base64
    long lines in a body               quoted-printable or base64
    long or UTF-8 header fields        see `header_encoding`
    an 8-bit Content-ID                see `content_ids`

Only the parts and fields that need it are changed. That may break a DKIM signature; `Conversion.breaks` says so.
CannotConvert is raised for a local part beyond ASCII, which only its own host could spell differently, for
multipart/signed, whose signature would break, and for a message beyond the limits below.

Time is linear in the size of the message. That can still be seconds, so convert in a thread. The work is done in small
pieces (see `views`), which lets the event loop run meanwhile. `convert_body` needs no more memory than a few pieces.
"""

import contextlib
import re
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import NamedTuple

from smtp_edge.base.smtp.dot_stuffing import DotStuffing, Unstuff
from smtp_edge.base.smtp.line_ends import has_bare, skip_short_lines
from smtp_edge.base.smtp.mime.charsets import extends_ascii
from smtp_edge.base.smtp.mime.content_ids import LINKING_KINDS, ContentIds
from smtp_edge.base.smtp.mime.header_encoding import (
    LINE_BYTES_MAX,
    CannotConvert,
    encode_field,
    guess_charset,
)
from smtp_edge.base.smtp.mime.mime_parameters import find_keyword, parse_media_type, split_sections
from smtp_edge.base.smtp.mime.transfer_encoding import (
    decode_base64,
    decode_quoted_printable,
    encode_base64,
    encode_quoted_printable,
    rewrap_base64,
)
from smtp_edge.base.smtp.views import PIECE_BYTES, View, split_pieces

CONVERTED_BYTES_MAX = 64 * 1024 * 1024
"""The largest message that callers should convert. `convert_stuffed` needs several times that size in memory."""
PARTS_DEPTH_MAX = 50
"""The deepest nesting of MIME parts that is converted. It bounds the recursion, and how often a byte is scanned."""
PARTS_COUNT_MAX = 10_000
HEADER_BYTES_MAX = 1024 * 1024
"""The largest header of a message or MIME part that is converted."""

_FIELD_NAME = re.compile(rb"([!-9;-~]{1,900})[ \t]*:")
_FIELD_END = re.compile(rb"\r\n(?![ \t])")
_DELIMITER_END = re.compile(rb"(--)?[ \t]*(?:\r\n|\r?\Z)")
_FIELD_BLOCKS = ("message/delivery-status", "message/disposition-notification", "message/feedback-report")
"""The media types whose body consists of header fields, and must not get a transfer encoding."""
_LINKED_FIELDS = (b"content-id", b"content-location")
"""The fields of a part by which links in other parts find it."""
_PLAIN_BYTES = bytes(byte if byte < 0x80 else ord("?") for byte in range(256)).translate(
    bytes.maketrans(b"\0\r\n", b"   ")
)
"""A table for `bytes.translate` that makes any line 7-bit text."""
_ASCII = bytes(range(0x80))


@dataclass(frozen=True, slots=True)
class Capabilities:
    """Whether a receiving SMTP server accepts 8-bit bodies, UTF-8 header fields and long lines."""

    eight_bit: bool = False
    utf8_header: bool = False
    line_bytes_max: int = LINE_BYTES_MAX
    """The longest line that the server accepts, without its CRLF; 0 for no limit."""
    recipients_as_text: bool = False
    """Whether an address in To, Cc or Bcc may become mere text if it has no form in ASCII."""

    def take(self, data: bytes | View) -> bool:
        """Return True if these body lines can be sent unchanged."""
        check = FormCheck(self)
        return all(map(check.feed, split_pieces(data))) and check.finish()

    def take_lines(self, data: bytes) -> bool:
        """Return True if no line is too long."""
        limit = self.line_bytes_max
        return not 0 < limit < len(data) or len(data) - skip_short_lines(data, limit) <= limit


SEVEN_BIT = Capabilities()
ANY_TEXT = Capabilities(eight_bit=True, line_bytes_max=0)
"""A server that takes 8-bit text in lines of any length, but neither binary data nor UTF-8 header fields."""


class FormCheck:
    """Checks whether a server can take text that arrives in chunks without conversion.

    `has_crlf_only` says that the caller has checked the line ends already.
    """

    def __init__(self, server: Capabilities, *, has_crlf_only: bool = False) -> None:
        self._server = server
        self._has_crlf_only = has_crlf_only
        self._line = b""
        """The end of the previous chunk, as far as the next chunk can make it an overlong line or a CRLF."""

    def feed(self, chunk: bytes) -> bool:
        """Return False if the text needs conversion because of this chunk. Do not call this again after that."""
        server = self._server
        data = self._line + chunk
        text = data.removesuffix(b"\r")
        self._line = data[max(text.rfind(b"\n") + 1, len(text) - server.line_bytes_max) :]
        fits = (server.eight_bit or text.isascii()) and server.take_lines(text)
        return fits and (b"\0" not in text if self._has_crlf_only else _is_text(text))

    def finish(self) -> bool:
        """Return False if the text ends in a bare CR."""
        return not self._line.endswith(b"\r")


@dataclass(frozen=True, slots=True)
class Conversion:
    """A message after conversion for a server that lacks 8BITMIME or SMTPUTF8, or that refuses long lines."""

    content: bytes
    breaks: tuple[str, ...] = ()
    """The kinds of signature, such as DKIM, that the conversion has made invalid."""


class _Entity(NamedTuple):
    """A message or a MIME part, split into its header and its body."""

    fields: list[bytes]
    blank: bytes
    """The empty line after the header, or no bytes if it is missing."""
    body: View


class _Delimiter(NamedTuple):
    """A line of a multipart body that separates two parts, or ends the last one."""

    start: int
    is_last: bool
    line_end: bytes
    """CRLF, or no bytes at the end of the body."""
    end: int
    """The offset after the line and its line end."""


def convert_message(content: bytes, server: Capabilities) -> Conversion:
    """Convert a message (CRLF lines, not dot-stuffed) to a form that the server accepts. Raises CannotConvert."""
    whole = memoryview(content)
    converted = b"".join(_Converter(server).convert_entity(whole, 0))
    signed = converted != content and _find_field(_split(whole).fields, b"dkim-signature") is not None
    return Conversion(converted, ("DKIM",) if signed else ())


def convert_body(header: bytes, body: View, server: Capabilities) -> Iterator[bytes]:
    """Convert a message that is given as its header, with the empty line, and its body. Neither is dot-stuffed.

    Yield the whole new header, and then the new body in pieces. Raises CannotConvert, possibly after some pieces.
    """
    fields, blank, rest = _split(memoryview(header))
    if rest:
        raise CannotConvert("the name of a header field is too long")
    return _Converter(server).convert_split(_Entity(fields, blank, body), 0)


def convert_stuffed(stuffed: bytes, server: Capabilities) -> Conversion:
    """Convert dot-stuffed mail data. The result is dot-stuffed too, and ends in CRLF. Raises CannotConvert."""
    unstuff = Unstuff()
    conversion = convert_message(b"".join([*map(unstuff.feed, split_pieces(stuffed)), unstuff.finish()]), server)
    end = b"" if conversion.content.endswith(b"\r\n") else b"\r\n"  # only binary mail can lack it
    return replace(conversion, content=b"".join([*map(DotStuffing().feed, split_pieces(conversion.content)), end]))


class _Message:
    """What the conversion of one part must know of the others. They are searched only when that is needed.

    An enclosed message has a `_Message` of its own.
    """

    def __init__(self, entity: _Entity, server: Capabilities) -> None:
        self._entity = entity
        self._server = server

    def choose_charset(self, fields: list[bytes]) -> str:
        """Return the charset in which readers show a header that is not UTF-8, or an empty string if none is named."""
        own = _find_charset(fields)
        return own if extends_ascii(own) else self._first_charset

    @cached_property
    def _first_charset(self) -> str:
        with contextlib.suppress(CannotConvert):
            return next(filter(extends_ascii, map(_find_charset, self._list_headers())), "")
        return ""

    @cached_property
    def content_ids(self) -> ContentIds:
        """The new ids for the parts whose Content-ID the server refuses. A message beyond the limits gets none."""
        ids = ContentIds()
        if self._server.eight_bit or self._server.take(self._entity.body):
            return ids
        try:
            for fields in self._list_headers():
                for field in fields:
                    if _parse_field_name(field) == b"content-id":
                        ids.add(field.partition(b":")[2], self.choose_charset(fields))
        except CannotConvert:
            return ContentIds()
        return ids

    def _list_headers(self) -> Iterator[list[bytes]]:
        """Yield the fields of the message, and then those of each part. Raises CannotConvert."""
        for count, (fields, depth) in enumerate(_walk(self._entity, 0), 1):
            _check_limits(depth, count)
            yield fields


class _Converter:
    """Converts the parts of one message. Parts are views of the message, so nesting does not multiply the memory."""

    def __init__(self, server: Capabilities) -> None:
        self._server = server
        self._parts_count = 0
        self._identity = "8bit" if server.eight_bit else "7bit"
        """The transfer encoding of a body that contains parts. RFC 2045 section 6.4 allows no real encoding there."""

    def convert_entity(
        self, content: View, depth: int, within: _Message | None = None, default_kind: str = "text/plain"
    ) -> Iterator[bytes]:
        """Yield the converted header and body of a message or a part. `default_kind` applies without Content-Type."""
        return self.convert_split(_split(content), depth, within, default_kind)

    def convert_split(
        self, entity: _Entity, depth: int, within: _Message | None = None, default_kind: str = "text/plain"
    ) -> Iterator[bytes]:
        """Yield the whole converted header, and then the body in pieces. Only a part is `within` a message."""
        self._count_part(depth)
        fields, blank, body = entity
        message = within or _Message(entity, self._server)
        pieces, encoding = self._convert_body(entity, depth, message, default_kind)
        kept = [
            field for field in fields if not (encoding and _parse_field_name(field) == b"content-transfer-encoding")
        ]
        header = self._convert_header(kept, message, is_in_body=depth > 0)
        if encoding:
            if within is None and _find_field(fields, b"mime-version") is None:
                header.append(b"MIME-Version: 1.0\r\n")
            if _find_field(fields, b"content-type") is None and default_kind == "text/plain":
                header.append(f"Content-Type: text/plain; charset={guess_charset(split_pieces(body))}\r\n".encode())
            header.append(f"Content-Transfer-Encoding: {encoding}\r\n".encode())
        yield b"".join([*header, b"\r\n" if encoding else blank])
        yield from pieces

    def _count_part(self, depth: int) -> None:
        self._parts_count += 1
        _check_limits(depth, self._parts_count)

    def _convert_body(
        self, entity: _Entity, depth: int, message: _Message, default_kind: str
    ) -> tuple[Iterable[bytes], str]:
        """Return the body and its new transfer encoding, which is empty if the declared one stays."""
        server = self._server
        fields, _, body = entity
        kind, boundary = _parse_content_type(_find_field(fields, b"content-type") or default_kind)
        encoding = find_keyword(_find_field(fields, b"content-transfer-encoding") or "")
        if kind in LINKING_KINDS and message.content_ids:
            charset = _find_charset(fields)
            if message.content_ids.has_links(_decode_body(body, encoding), charset):
                return encode_base64(message.content_ids.replace_links(_decode_body(body, encoding), charset)), "base64"
        if server.take(body):
            if not boundary or kind == "multipart/signed":
                return split_pieces(body), ""
            may_have_utf8_headers = not (server.utf8_header or SEVEN_BIT.take(body))
            if may_have_utf8_headers or message.content_ids:
                return self._convert_parts(body, kind, boundary, depth + 1, message), ""
            return split_pieces(body), ""
        if kind == "multipart/signed":
            raise CannotConvert("the message is signed, and converting it would break the signature")
        if boundary:
            return self._convert_parts(body, kind, boundary, depth + 1, message), self._identity
        if encoding in ("base64", "quoted-printable") or not kind.startswith("message/"):
            return _encode_body(body, kind, encoding)
        return self._convert_enclosed(body, kind, encoding, depth + 1)

    def _convert_enclosed(self, body: View, kind: str, encoding: str, depth: int) -> tuple[Iterable[bytes], str]:
        """Convert the unencoded body of a `message/...` part, and return it with its new transfer encoding."""
        if kind in _FIELD_BLOCKS:
            return self._convert_blocks(body, depth), self._identity
        if kind == "message/rfc822":
            return self.convert_entity(body, depth), self._identity
        if kind == "message/global":
            with contextlib.suppress(CannotConvert):  # unlike message/rfc822, this type may be encoded as a whole
                deque(self.convert_entity(body, depth), maxlen=0)  # a trial, which keeps no output
                return self.convert_entity(body, depth), self._identity
        return _encode_body(body, kind, encoding)

    def _convert_parts(self, body: View, kind: str, boundary: str, depth: int, message: _Message) -> Iterator[bytes]:
        """Yield the converted parts of a multipart, with the delimiters, the preamble and the epilogue."""
        delimiter = _build_delimiter(boundary)
        default_kind = "message/rfc822" if kind == "multipart/digest" else "text/plain"  # RFC 2046 section 5.1.5

        def convert(text: View) -> Iterable[bytes]:
            return self.convert_entity(text, depth, message, default_kind) if in_part else self._to_plain(text)

        start = 0
        in_part = False
        for line in _find_delimiters(body, delimiter):
            end = max(start, line.start - 2)  # the CRLF before a delimiter belongs to the delimiter
            yield from convert(body[start:end])
            closing = b"--" if line.is_last else b""
            yield bytes(body[end : line.start]) + delimiter + closing + line.line_end
            start = line.end
            in_part = not line.is_last
            if not in_part:
                break
        yield from convert(body[start:])

    def _convert_blocks(self, body: View, depth: int) -> Iterator[bytes]:
        """Yield the converted blocks of fields of a report, such as the delivery status in a bounce."""
        while body:
            self._count_part(depth)
            fields, blank, body = _split(body)
            yield from map(self._convert_field, fields)
            yield blank
            if not blank:
                yield from self._to_plain(body)
                return

    def _convert_header(self, fields: list[bytes], message: _Message, *, is_in_body: bool) -> list[bytes]:
        """Return the converted fields of a message or a part.

        To the server, the header of a part is a piece of the body. So a field that links name can often stay as it is.
        """
        charset = message.choose_charset(fields) if guess_charset(fields) == "unknown-8bit" else ""
        header = []
        for field in fields:
            stays = is_in_body and _parse_field_name(field) in _LINKED_FIELDS and self._server.take(field)
            header.append(field if stays else self._convert_field(_replace_id(field, message.content_ids), charset))
        return header

    def _convert_field(self, field: bytes, charset: str = "") -> bytes:
        """Return a header field unchanged if the server accepts it, or else in ASCII and short lines."""
        server = self._server
        has_allowed_characters = server.utf8_header or field.isascii()
        if has_allowed_characters and server.take_lines(field) and _is_text(field):
            return field
        name = _FIELD_NAME.match(field)
        if name is None:
            return _force_seven_bit(field)
        value = field[name.end() :]
        return encode_field(name[1].decode(), value, charset=charset, recipients_as_text=server.recipients_as_text)

    def _to_plain(self, text: View) -> Iterator[bytes]:
        """Yield text that readers ignore, such as a preamble, in a form that the server accepts."""
        if self._server.take(text):
            yield from split_pieces(text)
            return
        for number, piece in enumerate(split_pieces(text)):
            separator = b"\r\n" if number else b""
            yield separator + _force_seven_bit(piece).replace(b"\r\n--", b"\r\n__")


def _check_limits(depth: int, parts_count: int) -> None:
    if depth > PARTS_DEPTH_MAX or parts_count > PARTS_COUNT_MAX:
        raise CannotConvert("the message has too many parts, or they are nested too deeply")


def _build_delimiter(boundary: str) -> bytes:
    """Return how the delimiter lines of a multipart begin. Raises CannotConvert."""
    delimiter = b"--" + boundary.encode("utf-8", "surrogateescape")
    if not (boundary.isascii() and boundary.isprintable()) or len(delimiter) + 2 > LINE_BYTES_MAX:
        raise CannotConvert("a MIME boundary is longer than a line, or is not ASCII")
    return delimiter


def _walk(entity: _Entity, depth: int) -> Iterator[tuple[list[bytes], int]]:
    """Yield the fields and the depth of an entity and its parts, but not of enclosed messages. Raises CannotConvert."""
    yield entity.fields, depth
    _, boundary = _parse_content_type(_find_field(entity.fields, b"content-type") or "")
    if not boundary:
        return
    start = None
    for line in _find_delimiters(entity.body, _build_delimiter(boundary)):
        if start is not None:
            yield from _walk(_split(entity.body[start : line.start]), depth + 1)
        if line.is_last:
            return
        start = line.end
    if start is not None:
        yield from _walk(_split(entity.body[start:]), depth + 1)


def _replace_id(field: bytes, ids: ContentIds) -> bytes:
    """Return a Content-ID with its new id, or a Content-Type with the new id of its root part (RFC 2387)."""
    if not ids:
        return field
    name, _, value = field.partition(b":")
    kind = _parse_field_name(field)
    if kind == b"content-id" and (new := ids.find(value)):
        return b"%b: <%b>\r\n" % (name, new)
    if kind != b"content-type":
        return field
    text = _find_field([field], kind) or ""
    new = ids.find(parse_media_type(text).get("start").encode("utf-8", "surrogateescape"))
    if new is None:
        return field
    others = "; ".join(section.raw for section in split_sections(text) if section.raw and section.name != "start")
    return b'%b: %b;\r\n start="<%b>"\r\n' % (name, others.encode("utf-8", "surrogateescape"), new)


def _find_charset(fields: list[bytes]) -> str:
    return parse_media_type(_find_field(fields, b"content-type") or "").get("charset")


def _parse_content_type(value: str) -> tuple[str, str]:
    """Return the media type in a Content-Type field, and the boundary, which is empty unless it is a multipart."""
    media_type = parse_media_type(value)
    if media_type.kind.count("/") != 1:
        return "text/plain", ""  # RFC 2045 section 5.2
    return media_type.kind, media_type.boundary


def _decode_body(body: View, encoding: str) -> Iterator[bytes]:
    """Yield a body without its transfer encoding."""
    pieces = split_pieces(body)
    if encoding == "base64":
        return decode_base64(pieces)
    return decode_quoted_printable(pieces) if encoding == "quoted-printable" else pieces


def _encode_body(body: View, kind: str, encoding: str) -> tuple[Iterable[bytes], str]:
    """Return a body that has the media type `kind` and the transfer encoding `encoding` in a 7-bit encoding."""
    if encoding == "base64":
        return rewrap_base64(split_pieces(body)), "base64"
    if "uue" in encoding:
        raise CannotConvert("a uuencoded part has 8-bit text or overlong lines")
    decode = partial(_decode_body, body, encoding)
    is_text = (kind.startswith("text/") or encoding == "quoted-printable") and all(map(_is_text, decode()))
    # Quoted-printable triples each 8-bit byte, so base64 is shorter if more than a sixth of the bytes are such.
    if is_text and (len(body) < PIECE_BYTES or 6 * _count_eight_bit(decode()) < len(body)):
        return encode_quoted_printable(decode()), "quoted-printable"
    return encode_base64(decode()), "base64"


def _count_eight_bit(pieces: Iterable[bytes]) -> int:
    return sum(len(piece.translate(None, _ASCII)) for piece in pieces)


def _is_text(data: bytes) -> bool:
    """Return True if there is no NUL, and CR and LF occur only as CRLF."""
    return b"\0" not in data and not has_bare(data)


def _force_seven_bit(text: bytes) -> bytes:
    """Replace odd bytes and cut long lines. This loses information, so it is only for text that readers ignore."""
    lines = (line.translate(_PLAIN_BYTES) for line in text.split(b"\r\n"))
    return b"\r\n".join(
        line[start : start + LINE_BYTES_MAX] for line in lines for start in range(0, len(line) or 1, LINE_BYTES_MAX)
    )


def _find_delimiters(body: View, delimiter: bytes) -> Iterator[_Delimiter]:
    """Yield the delimiter lines of a multipart body. Blanks may follow a delimiter, but no other text."""
    for start in _find_lines(body, delimiter):
        end = start + len(delimiter)
        is_last = bytes(body[end : end + 2]) == b"--"
        if is_last:
            end += 2
        while (padded := bytes(body[end : end + LINE_BYTES_MAX])).startswith((b" ", b"\t")):
            end += len(padded) - len(padded.lstrip(b" \t"))
        line_end = padded[:2]
        if line_end in (b"\r\n", b""):
            yield _Delimiter(start, is_last, line_end, end + len(line_end))


def _find_lines(body: View, delimiter: bytes) -> Iterator[int]:
    """Yield the offset of each line that is a delimiter line, as far as the piece that it begins in can show."""
    if bytes(body[: len(delimiter)]) == delimiter:
        yield 0
    wanted = b"\r\n" + delimiter
    for start in range(0, len(body), PIECE_BYTES):
        window = bytes(body[start : start + PIECE_BYTES + len(wanted) + len(b"--")])
        at = -1
        while b"-" in window and (at := window.find(wanted, at + 1, PIECE_BYTES + len(wanted) - 1)) >= 0:
            if _DELIMITER_END.match(window, at + len(wanted)):
                yield start + at + 2


def _split(content: View) -> _Entity:
    """Return the header fields, the empty line and the body. A line that is not a field also begins the body."""
    fields = []
    start = 0
    for size_bytes in (4096, PIECE_BYTES, HEADER_BYTES_MAX):  # most headers are short, and there may be many parts
        header = bytes(content[:size_bytes])
        if header.startswith(b"\r\n") or b"\r\n\r\n" in header:
            break
    while _FIELD_NAME.match(header, start) or (not start and header.startswith(b"From ")):  # as in an mbox file
        field_end = _FIELD_END.search(header, start)
        end = field_end.end() if field_end else len(header)
        if end == HEADER_BYTES_MAX:
            raise CannotConvert("a header is too large to be converted")
        fields.append(header[start:end])
        start = end
    blank = b"\r\n" if bytes(content[start : start + 2]) == b"\r\n" else b""
    return _Entity(fields, blank, content[start + len(blank) :])


def _parse_field_name(field: bytes) -> bytes:
    match = _FIELD_NAME.match(field)
    return match[1].lower() if match else b""


def _find_field(fields: list[bytes], name: bytes) -> str | None:
    """Return the unfolded value of the first field with this lower-case name."""
    value = next((field.partition(b":")[2] for field in fields if _parse_field_name(field) == name), None)
    return None if value is None else value.replace(b"\r\n", b"").strip().decode("utf-8", "surrogateescape")
