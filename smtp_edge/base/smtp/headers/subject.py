"""Reads the subject of a message as a short line of text, for operators who search for mail."""

import contextlib
import re
from email.errors import HeaderParseError
from email.header import decode_header

from smtp_edge.base.smtp.mime.charsets import decode_charset, guess_escaped
from smtp_edge.reply import CONTROL_CHARACTERS

CHARACTERS_MAX = 200
ENCODED_BYTES_MAX = 2000
"""How much of the field is decoded. It is enough for `CHARACTERS_MAX` characters in any usual encoding."""
_SUBJECT = re.compile(rb"\nSubject[ \t]*+:((?:[^\n]|\n[ \t]){0,%d}+)" % ENCODED_BYTES_MAX, re.IGNORECASE)
_ENCODED_WORDS = re.compile(r"=\?[^\s?]++\?[bq]\?[^?]*+\?=(?: ?=\?[^\s?]++\?[bq]\?[^?]*+\?=)*+", re.IGNORECASE)
"""Matches a run of encoded words. Some programs leave blanks in a word, or none between two."""


def find_subject(header: bytes) -> str:
    """Return the first Subject field, unfolded and decoded (RFC 2047), or an empty string. Never raises."""
    match = _SUBJECT.search(b"\n" + header)
    if match is None:
        return ""
    text = decode_text(match[1].decode(errors="surrogateescape"))
    return CONTROL_CHARACTERS.sub("?", " ".join(text.split()))[:CHARACTERS_MAX].encode(errors="replace").decode()


def decode_text(value: str) -> str:
    """Unfold the beginning of a field's value, and decode its encoded words (RFC 2047). Never raises."""
    return _ENCODED_WORDS.sub(_decode_words, guess_escaped(" ".join(value.split())[:ENCODED_BYTES_MAX]))


def _decode_words(match: re.Match[str]) -> str:
    """Decode a run of encoded words. If they are damaged, return them as they are."""
    with contextlib.suppress(HeaderParseError, ValueError):
        parts = decode_header(match[0])
        return "".join(
            decode_charset(part, (charset or "").partition("*")[0]) if isinstance(part, bytes) else part
            for part, charset in parts
        )
    return match[0]
