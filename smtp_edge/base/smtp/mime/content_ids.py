"""Replaces a Content-ID that is not ASCII, together with the `cid:` links that name it (RFC 2392).

Some libraries use an image's file name as its id. The field has no encoding that readers undo, and they differ in
whether they undo the percent escapes of a link. So both ends get a new id that needs no escapes anywhere.
"""

import hashlib
import html
import re
from collections.abc import Generator, Iterable, Iterator
from urllib.parse import unquote_to_bytes

from smtp_edge.base.smtp.mime.charsets import decode_charset

LINKING_KINDS = ("text/html", "text/css", "application/xhtml+xml", "image/svg+xml")
"""The media types whose links are replaced. In plain text, the reader would see the change."""
LINK_BYTES_MAX = 2000
"""The longest link that is recognised."""
LINKS_MAX = 10_000
"""Most different links of a message that are looked up. Further ones stay as they are."""

_TARGET = rb"{1,%d}" % (LINK_BYTES_MAX - len(b'"cid:'))
_LINK = re.compile(
    rb'"cid:([^"]%b)|\'cid:([^\']%b)|cid:((?:(?!&quot;|&#39;)[^\s"\'<>)])%b)' % (_TARGET, _TARGET, _TARGET),
    re.IGNORECASE,
)
"""Matches a link, whose target is the last group. Only a quoted one may have blanks or parentheses."""
_IN_BRACKETS = re.compile(rb"<([^<>]*)>")


class ContentIds:
    """The new ids of the parts of one message."""

    def __init__(self) -> None:
        self._new: dict[bytes, bytes] = {}
        """The new id for each old one, as it is written and in UTF-8."""
        self._links: dict[tuple[bytes, str], bytes | None] = {}
        """The new id, if any, for each link and charset that was looked up."""

    def __bool__(self) -> bool:
        return bool(self._new)

    def add(self, value: bytes, charset: str) -> None:
        """Choose a new id for the value of a Content-ID field, unless its id is ASCII."""
        old = _parse_id(value)
        if not old.isascii():
            new = hashlib.sha256(old).hexdigest()[:24].encode() + b"@converted.invalid"
            self._new[old] = new
            self._new.setdefault(decode_charset(old, charset).encode(errors="replace"), new)

    def find(self, value: bytes) -> bytes | None:
        """Return the new id for the value of a Content-ID field or a `start` parameter, or None if it has none."""
        return self._new.get(_parse_id(value))

    def has_links(self, pieces: Iterable[bytes], charset: str) -> bool:
        """Return True if a text has links that must be replaced."""
        return any(self._look_up(target, charset) for _, target in _split_at_links(pieces) if target)

    def replace_links(self, pieces: Iterable[bytes], charset: str) -> Iterator[bytes]:
        """Yield a text with the new ids in its links. All other bytes stay."""
        for text, target in _split_at_links(pieces):
            yield text + (self._look_up(target, charset) or target)

    def _look_up(self, target: bytes, charset: str) -> bytes | None:
        """Return the new id for a link, which may be written with percent escapes or HTML's character references."""
        key = (target, charset)
        if key not in self._links and len(self._links) < LINKS_MAX:
            text = html.unescape(decode_charset(target, charset)).encode(errors="replace")
            spellings = (target, text, unquote_to_bytes(target), unquote_to_bytes(text))
            self._links[key] = next(filter(None, map(self._new.get, spellings)), None)
        return self._links.get(key)


def _parse_id(value: bytes) -> bytes:
    unfolded = value.replace(b"\r\n", b"")
    match = _IN_BRACKETS.search(unfolded)
    return (match[1] if match else unfolded).strip()


def _split_at_links(pieces: Iterable[bytes]) -> Iterator[tuple[bytes, bytes]]:
    """Yield a text as pairs of other bytes and the target of a link, which may be empty."""
    rest = b""
    for piece in pieces:
        text = rest + piece
        rest = yield from _split_before(text, len(text) - LINK_BYTES_MAX)  # a later link may go on in the next piece
    yield from _split_before(rest, len(rest))


def _split_before(text: bytes, limit: int) -> Generator[tuple[bytes, bytes], None, bytes]:
    """Yield the pairs for the links that begin before the offset `limit`, and return the rest of the text."""
    start = 0
    for link in _LINK.finditer(text):
        if link.start() >= limit:
            break
        target = link[link.lastindex or 0]
        yield text[start : link.end() - len(target)], target
        start = link.end()
    end = max(start, limit)
    yield text[start:end], b""
    return text[end:]
