"""Reads MIME fields with parameters, such as Content-Type (RFC 2045 section 5.1, RFC 2231).

Filters, footers and the conversion to 7 bits all use this reader, so they find the same parts in a message. It raises
nothing, and unlike the `email` package it takes linear time on any input. Invalid fields are read as follows:

    a value that lacks its quotes             reaches to the next semicolon
    a repeated parameter                      has its first value
    both a plain and an extended parameter    has the plain value
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple
from urllib.parse import unquote_to_bytes

from smtp_edge.base.smtp.address_list import find_comment_end
from smtp_edge.base.smtp.mime.charsets import decode_strictly

_TOKEN = re.compile(r'"(?:[^"\\]+|\\.)*"?|[;=]|\s+|[^"(;=\s]+', re.DOTALL | re.ASCII)
"""Matches anything but a comment. The closing quote is optional, so that the pattern never backtracks."""
_QUOTING = re.compile(r'\\(.)|"', re.DOTALL)


@dataclass(frozen=True, slots=True)
class MediaType:
    """A parsed Content-Type or Content-Disposition."""

    kind: str
    """`type/subtype` in lower case; empty if there is none."""
    parameters: dict[str, str]
    """The decoded values of the parameters, such as `charset`, by their lower-case names."""

    def get(self, name: str) -> str:
        """Return the value of a parameter, or an empty string."""
        return self.parameters.get(name, "")

    @property
    def boundary(self) -> str:
        """The boundary of a multipart, or an empty string for any other type."""
        return self.get("boundary").rstrip() if self.kind.startswith("multipart/") else ""


class Section(NamedTuple):
    """The text between two semicolons of a field: usually a parameter, or one numbered section of a parameter."""

    raw: str
    name: str = ""
    """The parameter's name in lower case, or an empty string if the text is no parameter."""
    suffix: str = ""
    """What RFC 2231 appends to the name, such as `*0*`."""
    value: str = ""
    """The value without its quotes."""


class JoinedValue(NamedTuple):
    """The bytes of a parameter, with the charset and language that it declares, if any."""

    charset: str
    language: str
    content: bytes


def parse_media_type(value: str) -> MediaType:
    """Parse the value of a Content-Type or Content-Disposition field."""
    groups = group_sections(split_sections(value))
    return MediaType(find_keyword(value), {name: _decode(sections) for name, sections in groups.items()})


def find_keyword(value: str) -> str:
    """Return what precedes the parameters of a field, such as `text/plain`, in lower case and without comments."""
    return _join_words(next(_split_tokens(value)))


def split_sections(value: str) -> list[Section]:
    """Split a field at its semicolons. The first section has the keyword."""
    keyword, *others = _split_tokens(value)
    return [Section("".join(keyword).strip()), *map(_read_section, others)]


def group_sections(sections: Iterable[Section]) -> dict[str, list[Section]]:
    """Return the sections of each parameter, by its name."""
    groups: dict[str, list[Section]] = {}
    for section in sections:
        if section.name:
            groups.setdefault(section.name, []).append(section)
    return groups


def join_sections(sections: Sequence[Section]) -> JoinedValue:
    """Join the sections of one parameter. Its plain form counts only if it has no other."""
    texts = {section.suffix: section.value for section in reversed(sections)}
    numbered = sorted(filter(None, texts), key=lambda suffix: suffix.strip("*").zfill(9))
    suffixes = ["*"] if "*" in texts else numbered or [""]
    charset = ""
    language = ""
    first = suffixes[0]
    if first.endswith("*") and texts[first].count("'") >= 2:
        charset, language, texts[first] = texts[first].split("'", 2)
    pieces = []
    for suffix in suffixes:
        piece = texts[suffix].encode("utf-8", "surrogateescape")
        pieces.append(unquote_to_bytes(piece) if suffix.endswith("*") else piece)
    return JoinedValue(charset, language, b"".join(pieces))


def unquote(text: str) -> str:
    """Remove the quotes from a text, and the backslashes that escape characters."""
    return _QUOTING.sub(r"\1", text)


def _decode(sections: Sequence[Section]) -> str:
    """Return the text of a parameter. Bytes that do not fit their charset are kept as surrogate escapes."""
    for section in sections:
        if not section.suffix:
            return section.value
    charset, _, content = join_sections(sections)
    with suppress(LookupError, ValueError):
        content = decode_strictly(content, charset).encode()
    return content.decode("utf-8", "surrogateescape")


def _split_tokens(value: str) -> Iterator[list[str]]:
    """Yield the tokens of each section. A semicolon in quotes or in a comment separates nothing."""
    tokens: list[str] = []
    start = 0
    comments_end = value.rfind(")")
    while start < len(value):
        if match := _TOKEN.match(value, start):
            end = match.end()
        else:  # a parenthesis that is never closed must not hide the parameters after it
            end = find_comment_end(value, start) if start < comments_end else start + 1
        if value[start] == ";":
            yield tokens
            tokens = []
        else:
            tokens.append(value[start:end])
        start = end
    yield tokens


def _read_section(tokens: list[str]) -> Section:
    raw = "".join(tokens).strip()
    if "=" not in tokens:
        return Section(raw)
    equals = tokens.index("=")
    name, star, number = _join_words(tokens[:equals]).partition("*")
    return Section(raw, name, star + number, _read_value(tokens[equals + 1 :]))


def _read_value(tokens: Sequence[str]) -> str:
    """Return a value without its quotes, and without the blanks and comments around it."""
    words = [position for position, token in enumerate(tokens) if _is_word(token)]
    if not words:
        return ""
    if tokens[words[0]].startswith('"'):
        return unquote(tokens[words[0]])
    return "".join(tokens[words[0] : words[-1] + 1])


def _join_words(tokens: Iterable[str]) -> str:
    return "".join(filter(_is_word, tokens)).lower()


def _is_word(token: str) -> bool:
    return not (token.isspace() or token.startswith("("))
