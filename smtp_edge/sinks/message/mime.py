"""Finds the media types of parts, and splits a multipart body while it is streamed (RFC 2045, RFC 2046).

Nothing is decoded or dropped: the pieces that a `Walker` returns add up to exactly the bytes that it was given.
"""

import enum
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from smtp_edge.base.smtp.mime.mime_parameters import MediaType, parse_media_type
from smtp_edge.sinks.message.fields import Field, split_header

DEPTH_MAX = 20
"""Most levels of nested multiparts; deeper ones are not parsed."""
PART_HEADER_BYTES_MAX = 64 * 1024
DELIMITER_BYTES_MAX = 998
"""The longest line that is recognised as a multipart delimiter.

A boundary has at most 70 characters (RFC 2046 section 5.1.1), but readers accept any that fits in a line.
"""


def find_value(fields: Sequence[Field], name: str) -> str:
    """Return the value of the first field with this name, or an empty string."""
    return next((field.value for field in fields if field.is_named(name)), "")


def media_type_of(fields: Sequence[Field]) -> MediaType:
    """Return the media type of a message or part. The default is text/plain (RFC 2045 section 5.2)."""
    declared = parse_media_type(find_value(fields, "content-type"))
    return declared if declared.kind else MediaType("text/plain", declared.parameters)


def is_content(field: Field) -> bool:
    """Return True for a `Content-` field, which describes the body rather than the message (RFC 2045 section 9)."""
    return field.raw[:8].lower() == b"content-"


def content_of(fields: Sequence[Field]) -> tuple[Field, ...]:
    """Return the `Content-` fields, which describe the body."""
    return tuple(field for field in fields if is_content(field))


def with_content(fields: tuple[Field, ...], content: Sequence[Field]) -> tuple[Field, ...]:
    """Replace the `Content-` fields of a header by `content`, and add MIME-Version if it is missing."""
    at = next((number for number, field in enumerate(fields) if is_content(field)), len(fields))
    before = fields[:at]
    after = tuple(field for field in fields[at:] if not is_content(field))
    version = () if any(field.is_named("mime-version") for field in fields) else (Field(b"MIME-Version: 1.0\r\n"),)
    return (*before, *version, *content, *after)


class PieceKind(enum.Enum):
    """The kinds of piece into which `Walker` splits a multipart body."""

    RAW = enum.auto()
    """Bytes that only give the message its structure: delimiter lines, preambles, and headers of multiparts."""
    HEAD = enum.auto()
    """The header of a part that is not a multipart, with its empty line."""
    BODY = enum.auto()
    """A piece of the body of a part."""
    END = enum.auto()
    """A marker without any bytes, which says that the body of a MIME part has ended."""


class Enclosing(NamedTuple):
    """A multipart around a part: its media type, and a serial number that tells it from others of that type."""

    kind: str
    number: int


@dataclass(frozen=True, slots=True)
class MultipartPiece:
    """A run of bytes from a multipart body, with its kind: a part's header, some of its body, or text between parts."""

    kind: PieceKind
    raw: bytes = b""
    fields: tuple[Field, ...] = ()
    """The parsed header fields if this piece is the header of a part or of an inner multipart, and otherwise empty."""
    inside: tuple[Enclosing, ...] = ()
    """For a part's header, the enclosing multiparts, outermost first."""


@dataclass(slots=True)
class _Level:
    boundary: bytes
    kind: str
    number: int


class Walker:
    """Splits the body of a multipart into pieces. The body arrives in chunks and has no stuffed dots.

    An inner multipart whose type is in `opaque` is not split, and counts as one part.
    """

    def __init__(
        self,
        media_type: MediaType,
        *,
        depth_max: int = DEPTH_MAX,
        opaque: Sequence[str] = ("multipart/signed", "multipart/encrypted", "multipart/report"),
    ) -> None:
        self._depth_max = depth_max
        self._opaque = opaque
        self._count = 0
        self._levels: list[_Level] = []
        self._boundaries: set[bytes] = set()
        """Every boundary seen so far, including those of closed multiparts."""
        self._text = b""
        self._in_header = False
        self._in_part = False
        self._at_line = True
        """True if the buffered text starts at the beginning of a line, although the buffer has no CRLF before it."""
        self._open(media_type)

    def feed(self, chunk: bytes) -> list[MultipartPiece]:
        """Add a chunk, and return the pieces that are complete."""
        self._text += chunk
        return self._take(last=False)

    def finish(self) -> list[MultipartPiece]:
        """Return the remaining pieces at the end of the body."""
        pieces = self._take(last=True)
        if self._in_header:
            pieces += self._end_header(len(self._text))
        if self._text:
            pieces.append(self._piece(self._text))
            self._text = b""
        if self._in_part:
            pieces.append(MultipartPiece(PieceKind.END))
            self._in_part = False
        return pieces

    def is_cut_by(self, text: bytes) -> bool:
        """Return True if a line of `text` is a MIME delimiter of this message, and so would end a part that held it."""
        lines = (line[2:].rstrip(b" \t") for line in text.split(b"\r\n") if line.startswith(b"--"))
        return any(line in self._boundaries or line.removesuffix(b"--") in self._boundaries for line in lines)

    def _take(self, *, last: bool) -> list[MultipartPiece]:
        """Consume as much of the buffered text as possible, and return it as pieces. `last` is True at the end."""
        pieces: list[MultipartPiece] = []
        while True:
            step = self._step_header(last) if self._in_header else self._step_body(last)
            if step is None:
                return pieces
            pieces += step

    # -- headers of parts ----------------------------------------------------------------------------------------------

    def _step_header(self, last: bool) -> list[MultipartPiece] | None:
        """Consume the header of a MIME part from the buffer, and return it as pieces, or None if it is incomplete."""
        at = 0
        while (end := self._text.find(b"\r\n", at)) >= 0:
            line = self._text[at:end]
            if not line:
                return self._end_header(end + 2)
            if self._match(line) is not None:
                return self._end_header(at)
            at = end + 2
        if len(self._text) > PART_HEADER_BYTES_MAX:
            return self._end_header(0)
        if last and self._match(self._text[at:]) is not None:
            return self._end_header(at)
        return None

    def _end_header(self, length: int) -> list[MultipartPiece]:
        """Consume `length` bytes as the header of a part, and begin that part or the multipart that it declares."""
        raw = self._text[:length]
        self._text = self._text[length:]
        self._in_header = False
        self._at_line = True
        fields = split_header(raw).fields
        media_type = media_type_of(fields)
        inside = tuple(Enclosing(level.kind, level.number) for level in self._levels)
        if media_type.kind not in self._opaque and self._open(media_type):
            return [MultipartPiece(PieceKind.RAW, raw, fields)]
        self._in_part = True
        return [MultipartPiece(PieceKind.HEAD, raw, fields, inside)]

    def _open(self, media_type: MediaType) -> bool:
        """Begin splitting a nested multipart.

        Return False if `media_type` is not a multipart or is nested too deeply.
        """
        boundary = media_type.boundary
        if not boundary or len(self._levels) >= self._depth_max:
            return False
        self._count += 1
        self._levels.append(_Level(boundary.encode("utf-8", "surrogateescape"), media_type.kind, self._count))
        self._boundaries.add(self._levels[-1].boundary)
        return True

    # -- bodies --------------------------------------------------------------------------------------------------------

    def _step_body(self, last: bool) -> list[MultipartPiece] | None:
        """Consume buffered text up to and including the next MIME delimiter, and return it as pieces.

        If there is no delimiter, keep the bytes that may be the start of one. Return None if nothing can be consumed.
        `last` is True if no more data will arrive.
        """
        at = 0
        while (candidate := self._find_dashes(at)) is not None:
            begin, dashes = candidate
            end = self._text.find(b"\r\n", dashes)
            if end < 0 and not last and len(self._text) - dashes <= DELIMITER_BYTES_MAX:
                return self._give(begin) or None
            line = self._text[dashes : end if end >= 0 else len(self._text)]
            match = self._match(line)
            if match is not None:
                return self._give(begin) + self._delimit(*match, end + 2 - begin if end >= 0 else len(self._text))
            at = dashes + 1
        if last:
            return None
        return self._give(max(0, len(self._text) - 3)) or None

    def _find_dashes(self, at: int) -> tuple[int, int] | None:
        """Find the next line that begins with two dashes.

        Return the offsets of the CRLF before it and of the dashes.
        """
        if at == 0 and self._at_line and self._text.startswith(b"--"):
            return 0, 0
        begin = self._text.find(b"\r\n--", at)
        return None if begin < 0 else (begin, begin + 2)

    def _give(self, length: int) -> list[MultipartPiece]:
        """Consume the first `length` bytes of the buffer, and return them as a list of at most one piece."""
        if self._at_line and length == 0:
            return []
        piece = self._text[:length]
        self._text = self._text[length:]
        self._at_line = False
        return [self._piece(piece)] if piece else []

    def _piece(self, raw: bytes) -> MultipartPiece:
        return MultipartPiece(PieceKind.BODY if self._in_part else PieceKind.RAW, raw)

    def _match(self, line: bytes) -> tuple[int, bool] | None:
        """Check whether `line` is the delimiter of an open multipart, and return None if it is not.

        Otherwise return that multipart's nesting depth, and whether the line is its closing delimiter.
        """
        if not line.startswith(b"--") or len(line) > DELIMITER_BYTES_MAX:
            return None
        name = line[2:].rstrip(b" \t")
        for number in range(len(self._levels) - 1, -1, -1):
            boundary = self._levels[number].boundary
            if name == boundary:
                return number, False
            if name == boundary + b"--":
                return number, True
        return None

    def _delimit(self, depth: int, closes: bool, length: int) -> list[MultipartPiece]:
        """Consume `length` bytes as a delimiter of the multipart at `depth`, which ends the part and deeper multiparts.

        With `closes` that multipart ends too. Otherwise the header of its next part follows.
        """
        pieces = [MultipartPiece(PieceKind.END)] if self._in_part else []
        raw = self._text[:length]
        self._text = self._text[length:]
        del self._levels[depth + (0 if closes else 1) :]
        self._in_part = False
        self._in_header = not closes
        self._at_line = True
        return [*pieces, MultipartPiece(PieceKind.RAW, raw)]
