"""Finds the addresses in a list as people and scripts write it, and tells where each one stands in the text.

The syntax is that of RFC 5322 section 3.4, read with tolerance: an address may lack its domain, entries may be empty or
separated by semicolons, and a display name may contain an unquoted `@`. No text is refused.
"""

import re
from collections.abc import Iterator
from typing import NamedTuple

_TOKEN = re.compile(r'"(?:[^"\\]|\\.)*+"|\[[^\[\]\s]*+\]|[^\s"(<>,;:\[]++|\S', re.DOTALL)
_IN_COMMENT = re.compile(r"\\.|[()]", re.DOTALL)


class ListedAddress(NamedTuple):
    """An address in a list. `end` is the index after its last character."""

    address: str
    end: int
    certain: bool = True
    """False for one of several bare words, such as `Cron Daemon`, which may be a name instead of two addresses."""


def find_addresses(text: str) -> list[ListedAddress]:
    """Return the addresses of a list in order, without display names, comments, group names and source routes."""
    addresses: list[ListedAddress] = []
    words: list[ListedAddress] = []
    in_brackets = False
    after_brackets = False
    for token, start in _split(text):
        if token == "<":
            words = []
            in_brackets = True
        elif token == ">" and in_brackets:
            addresses += _select_addresses(words)
            words = []
            in_brackets = False
            after_brackets = True
        elif token == ":":  # the end of a group's name or of a source route
            words = []
        elif token in (",", ";"):
            in_source_route = in_brackets and words and words[0].address.startswith("@")  # it has commas of its own
            if not in_source_route:
                addresses += _select_addresses(words, with_domain=after_brackets)
                words = []
                in_brackets = False
                after_brackets = False
        elif words and _continues(words[-1], token, start):
            words[-1] = ListedAddress(words[-1].address + token, start + len(token))
        elif token != ">":
            words.append(ListedAddress(token, start + len(token)))
    return addresses + _select_addresses(words, with_domain=after_brackets)


def _continues(word: ListedAddress, token: str, start: int) -> bool:
    """Return True if the token at `start` belongs to the word before it: they touch, or an `@` joins them."""
    return word.end == start or token[0] == "@" or word.address[-1] == "@"


def _select_addresses(words: list[ListedAddress], *, with_domain: bool = False) -> list[ListedAddress]:
    """Return those words of one entry that are addresses. Words beside an address with a domain are a name."""
    qualified = [word for word in words if "@" in word.address.rpartition('"')[2]]
    if qualified or with_domain:
        return qualified
    return [word._replace(certain=len(words) == 1) for word in words]


def _split(text: str) -> Iterator[tuple[str, int]]:
    """Yield the tokens of a list with their indexes. Comments are skipped; one without an end takes the rest."""
    at = 0
    while match := _TOKEN.search(text, at):
        at = match.end()
        if match[0] == '"':  # no later quotation mark has its other half either, so searching again would be wasted
            text = text[:at] + text[at:].replace('"', " ")
        elif match[0] == "(":
            at = find_comment_end(text, match.start())
        else:
            yield match[0], match.start()


def find_comment_end(text: str, start: int) -> int:
    """Return the index after the comment that opens at `start`, or the length of the text if it is never closed."""
    depth = 0
    for match in _IN_COMMENT.finditer(text, start):
        if match[0] == "(":
            depth += 1
        elif match[0] == ")":
            depth -= 1
        if not depth:
            return match.end()
    return len(text)
