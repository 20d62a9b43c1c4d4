"""Extracts the addresses from a header such as From, tolerating the mistakes that mail programs make.

If there are angle brackets, the address is inside them, and the text beside them is a display name even if it contains
an unquoted `@`, as in `ann@example.org <ann@example.org>`. Without brackets, every word with an `@` is an address.
"""

import re
from collections.abc import Iterable, Iterator, Sequence

from router.addresses import canonical_domain

_TOKEN = re.compile(r'"(?:[^"\\]|\\.)*"|<[^<>]*>?|[,;:]|[^"<,;:]+|"', re.DOTALL)
_WORD = re.compile(r'(?:"(?:[^"\\]|\\.)*"|[^\s"])+', re.DOTALL)
_AROUND_AT = re.compile(r" ?@ ?")


def find_mailboxes(values: Iterable[str]) -> list[str]:
    """Return the addresses in the values of header fields, in order."""
    return [address for value in values for address in _find_in_value(value)]


def _find_in_value(value: str) -> Iterator[str]:
    """Yield the addresses in the value of one field: for each entry those in brackets, or else its words with `@`."""
    text = strip_comments(value)
    if text is None:
        text = re.sub(r'["()]', " ", value)  # a quotation mark or parenthesis without its other half means nothing
    words = ""
    bracketed: list[str] = []
    for token in [*_TOKEN.findall(text), ","]:
        if token in (",", ";"):
            words = _AROUND_AT.sub("@", " ".join(words.split()))
            yield from bracketed or (word for word in _WORD.findall(words) if "@" in word)
            words = ""
            bracketed = []
        elif token == ":":  # behind the name of a group
            words = ""
        elif token[0] != "<":
            words += token
        elif "@" in token:
            path = token.strip("<> \t\r\n")
            bracketed.append(path.rpartition(":")[2] if path[0] == "@" else path)  # without a source route


def strip_comments(value: str) -> str | None:
    """Remove comments, which may be nested (RFC 5322 3.2.2). Return None if a comment or quoted string has no end."""
    left: list[str] = []
    depth = 0
    quoted = False
    escaped = False
    for character in value:
        in_comment = depth > 0
        if escaped:
            escaped = False
        elif character == "\\":
            escaped = in_comment or quoted
        elif quoted:
            quoted = character != '"'
        elif character == "(":
            depth += 1
            continue
        elif in_comment and character == ")":
            depth -= 1
            left.append(" ")
        elif not in_comment and character == '"':
            quoted = True
        if not in_comment:
            left.append(character)
    return None if depth or quoted else "".join(left)


def find_author_domain(values: Sequence[str]) -> str:
    """Return the author's domain in DNS form, or "" unless there is exactly one From header with one address."""
    addresses = find_mailboxes(values)
    if len(values) != 1 or len(addresses) != 1:
        return ""
    return canonical_domain(addresses[0].rpartition("@")[2])
