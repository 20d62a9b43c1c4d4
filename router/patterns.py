"""Parses and matches the patterns for addresses, domains and names that all settings and tables use.

    written as                                   matches the addresses    parsed form
    ann@example.org  <ann@example.org>           of that mailbox          ann@example.org
    example.org  @example.org  *@example.org     in that domain           *@example.org
    .example.org  *.example.org  @*.example.org  in its subdomains        *@*.example.org
    ann@  ann@*                                  with that local part     ann@*
    <>                                           the null reverse-path    <>
    *                                            all, also `<>`           *

`*` stands for any text, and both sides are compared in the canonical form of `router.addresses`. A pattern that can
match nothing is refused. The time of a look-up does not depend on the number of patterns, except among patterns that
differ only between their first and last `*`, which are tried one by one. The manual is `docs/addresses.md`.
"""

import heapq
import re
from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby
from unicodedata import category

from router.addresses import canonical_address, canonical_domain, fold_text, split_address, unicode_domain

EVERYTHING = "*"
NULL_SENDER = "<>"
POSTMASTER = "postmaster"
PATTERN_CHARACTERS_MAX = 1000
"""The longest pattern for an address or domain. No accepted address is longer."""
_LABEL = r"[^\x00-)+,./:-@\[-^`{-\x7f]+"
"""Matches letters, digits, `-`, `_`, `*`, and any character that is not ASCII."""
_DOMAIN = re.compile(rf"{_LABEL}(?:\.{_LABEL})*|\[[0-9a-fipv.:*]+[\]*]|\[\*|\*[0-9a-f.:*]*\]")
_LOCAL = re.compile(r'[^\s"(),:;<>\[\]\\]+|"(?:[^"\\*]|\\[^*])*"')
_JOINERS = str.maketrans("", "", "\u200c\u200d")
"""Removes zero-width joiners, which Python considers unprintable but which are part of words in some scripts."""


def parse_domain_pattern(written: str) -> str:
    """Return the parsed form of a pattern for domains. Raises ValueError if it can match no domain."""
    domain = _parse_domain(written.removeprefix("*@").removeprefix("@")) if _is_word(written) else ""
    if not domain:
        raise _refuse(written, "a domain", "example.org, *.example.org for all its subdomains, or *")
    return domain


def parse_address_pattern(written: str) -> str:
    """Return the parsed form of a pattern for addresses. Raises ValueError if it can match no address."""
    if written.lower() in (EVERYTHING, NULL_SENDER, POSTMASTER):  # postmaster needs no domain (RFC 5321 section 4.5.1)
        return written.lower()
    text = written[1:-1] if written.startswith("<") and written.endswith(">") else written
    local, at, domain = text.rpartition("@")
    if at and local and not domain:
        domain = EVERYTHING
    domain = _parse_domain(domain) if _is_word(written) else ""
    local = local or EVERYTHING
    stray_at = "@" in local and "*" not in local and not local.startswith('"')
    if not domain or stray_at or not _LOCAL.fullmatch(local):
        raise _refuse(written, "a pattern", "ann@example.org, @example.org, or *.example.org for its subdomains")
    return canonical_address(f"{local}@{domain}")


def parse_host_pattern(written: str) -> str:
    """Return the parsed form of a pattern for HELO names, which need not be valid domains. Raises ValueError."""
    has_separator = " " in written or "," in written
    if not _is_word(written) or has_separator or written.endswith("*."):
        raise _refuse(written, "a pattern", "mail.example.org, or *.example.org for its subdomains")
    return _parse_domain(written.removeprefix("@")) or canonical_domain(written)


def parse_user_pattern(written: str) -> str:
    """Return the parsed form of a pattern for login names. `@domain` means `*@domain`. Raises ValueError."""
    if not _is_word(written) or " " in written:
        raise _refuse(written, "a pattern", "ann, ann@example.org, or * for all users")
    return fold_text(f"*{written}" if written.startswith("@") else written)


@dataclass(frozen=True, slots=True)
class PatternKind:
    """What a list of patterns is matched against, such as addresses or domains."""

    parse: Callable[[str], str]
    """Returns the parsed form of a pattern, or raises ValueError."""
    fold: Callable[[str], str]
    """Returns the canonical form of the text that is looked up."""
    has_domains: bool = True


ADDRESSES = PatternKind(parse_address_pattern, lambda address: canonical_address(address) or NULL_SENDER)
DOMAINS = PatternKind(parse_domain_pattern, canonical_domain)
HOSTS = PatternKind(parse_host_pattern, canonical_domain)
USERS = PatternKind(parse_user_pattern, fold_text, has_domains=False)
TEXTS = PatternKind(fold_text, fold_text, has_domains=False)


class PatternSet:
    """A set of parsed patterns, indexed by the text before their first `*` and after their last one."""

    def __init__(self, kind: PatternKind, parsed: Iterable[str]) -> None:
        self._kind = kind
        self._exact: set[str] = set()
        self._by_ends: dict[tuple[str, str], list[str]] = {}
        self._in_unicode = False
        """True if a label has both `*` and non-ASCII letters. It has no A-label, so it is matched in Unicode."""
        for pattern in dict.fromkeys(parsed):
            if "*" in pattern:
                self._in_unicode |= kind.has_domains and not pattern.rpartition("@")[2].isascii()
                pieces = self._spell(pattern).split("*")
                self._by_ends.setdefault((pieces[0], pieces[-1]), []).append(pattern)
            else:
                self._exact.add(pattern)
        lengths = {(len(start), len(end)) for start, end in self._by_ends}
        self._lengths = sorted(lengths, key=lambda pair: pair[::-1], reverse=True)

    @classmethod
    def parse(cls, kind: PatternKind, written: Iterable[str]) -> PatternSet:
        """Build a set from patterns as the operator wrote them. Raises ValueError."""
        return cls(kind, map(kind.parse, written))

    def __bool__(self) -> bool:
        return bool(self._exact or self._by_ends)

    def matches(self, text: str) -> bool:
        """Return True if any pattern matches the text, however the text is spelled."""
        return bool(self.find(text))

    def find(self, text: str) -> list[str]:
        """Return the patterns that match the text, the most specific first.

        A pattern without `*` comes first. The others are ordered by the length of their text after the last `*`, and
        then by that before the first. If `text` is itself a parsed pattern, the result is the patterns that include it.
        """
        if not (self._exact or self._by_ends):
            return []
        text = self._kind.fold(text)
        matching = [text] if text in self._exact else []
        if self._in_unicode and (decoded := _decode(text)) != text:
            return list(dict.fromkeys([*matching, *self._find_wild(decoded), *self._find_wild(text)]))
        return matching + self._find_wild(text) if self._lengths else matching

    def _find_wild(self, text: str) -> list[str]:
        """Return the patterns with `*` that match a text in canonical form, the most specific first.

        Patterns are indexed by their literal prefix and suffix, so one look-up for each pair of lengths finds them.
        """
        matching = []
        size = len(text)
        for start, end in self._lengths:
            if start + end <= size and (patterns := self._by_ends.get((text[:start], text[size - end :]))):
                matching += [pattern for pattern in patterns if self._fits(self._spell(pattern), text)]
        return matching

    def _fits(self, pattern: str, text: str) -> bool:
        """Return True if a text matches a pattern in which `*` stands for any text."""
        if not (self._kind is ADDRESSES and "@" in pattern):
            return _fits_glob(pattern, text)
        # The halves are matched separately, or `ann@*` would match `"ann@x"@example.org`.
        local, at, domain = split_address(text)
        local_pattern, _, domain_pattern = pattern.rpartition("@")
        return bool(at) and _fits_glob(local_pattern, local) and _fits_glob(domain_pattern, domain)

    def _spell(self, pattern: str) -> str:
        """Return a pattern as it is matched: with its domain in Unicode if a label has no A-label."""
        if pattern.isascii() or not self._kind.has_domains or pattern.rpartition("@")[2].isascii():
            return pattern
        return _decode(pattern)


class PatternMap[T]:
    """A value for each of some parsed patterns."""

    def __init__(self, kind: PatternKind, values: Mapping[str, T]) -> None:
        self._values = values
        self._patterns = PatternSet(kind, values)

    def __len__(self) -> int:
        return len(self._values)

    def find(self, key: str) -> list[T]:
        """Return the values of the patterns that match `key`, the most specific first."""
        return [self._values[pattern] for pattern in self._patterns.find(key)]


Conditions = Sequence[frozenset[Hashable]]
"""For each property that a rule can test, such as the sender, the patterns of which one must match. Empty = any."""


class RuleIndex:
    """Finds the rules whose conditions all hold, without trying every rule.

    Each rule is filed under the patterns of one of its conditions, the one that it shares with the fewest other rules.
    """

    def __init__(self, rules: Mapping[int, Conditions]) -> None:
        """Index the conditions of rules, which are given by their numbers in ascending order."""
        self.rules = rules
        self._unconditional: list[int] = []
        self._filed: dict[tuple[int, Hashable], list[int]] = {}
        uses = Counter(pattern for conditions in rules.values() for patterns in conditions for pattern in patterns)
        for number, conditions in rules.items():
            choices = [(max(map(uses.__getitem__, patterns)), at) for at, patterns in enumerate(conditions) if patterns]
            if not choices:
                self._unconditional.append(number)
                continue
            _, place = min(choices)
            for pattern in conditions[place]:
                self._filed.setdefault((place, pattern), []).append(number)

    def select(self, matched: Sequence[Collection[Hashable]]) -> Iterator[int]:
        """Yield the numbers of the rules whose conditions all hold, in ascending order.

        `matched` has the patterns that match each property of a message, such as its sender. Only the rules that are
        indexed under one of those patterns, or have no conditions, are checked.
        """
        keys = [(place, pattern) for place, patterns in enumerate(matched) for pattern in patterns]
        candidate_lists = [self._filed[key] for key in keys if key in self._filed]
        if not candidate_lists:
            yield from self._unconditional
            return
        for number, _ in groupby(heapq.merge(self._unconditional, *candidate_lists)):
            pairs = zip(self.rules[number], matched, strict=False)
            if not any(patterns and patterns.isdisjoint(matching) for patterns, matching in pairs):
                yield number


def _parse_domain(text: str) -> str:
    """Return the parsed form of the domain in a pattern, or an empty string if no domain can match."""
    domain = canonical_domain(f"*{text}" if text.startswith(".") else text)
    cut_short = domain.endswith("*") and not text.endswith("*")  # `.` or `*.` must not come to mean every domain
    typographic = any(category(sign).startswith("P") for sign in domain if not sign.isascii())
    return domain if _DOMAIN.fullmatch(domain) and not (cut_short or typographic) else ""


def _is_word(written: str) -> bool:
    """Return True if a text is printable, and neither empty nor too long for a pattern."""
    printable = written.isprintable() or written.translate(_JOINERS).isprintable()
    return printable and 0 < len(written) <= PATTERN_CHARACTERS_MAX


def _refuse(written: str, wanted: str, examples: str) -> ValueError:
    """Build the error for a text that is not the `wanted` kind of pattern, with advice on what to write."""
    shown = repr(written) if len(written) <= 80 else f"{written[:80]!r}..."
    if re.search(r"\S\s*[,;]\s*\S", written[:PATTERN_CHARACTERS_MAX]):
        return ValueError(f"{shown} is not {wanted}; write each address or domain as an item of its own")
    return ValueError(f"{shown} is not {wanted}; write {examples}")


def _decode(text: str) -> str:
    local, at, domain = text.rpartition("@")
    return f"{local}{at}{unicode_domain(domain)}"


def _fits_glob(pattern: str, text: str) -> bool:
    """Return True if the text matches a pattern in which `*` is any text. This never backtracks."""
    if "*" not in pattern:
        return pattern == text
    first, *middle, last = pattern.split("*")
    position = len(first)
    end = len(text) - len(last)
    if position > end or not text.startswith(first) or not text.endswith(last):
        return False
    for piece in middle:
        position = text.find(piece, position, end)
        if position < 0:
            return False
        position += len(piece)
    return True
