"""Describes an error in a configuration: the key, what is wrong with it, and how to correct it."""

import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path


@dataclass(frozen=True, slots=True)
class Problem:
    """An error in a configuration file. `text` continues a sentence that begins with `key`."""

    key: str
    text: str
    depends_on: tuple[str, ...] = ()
    """Other sections whose values were used to find this error.

    The error is not reported while one of them has errors of its own, because it may only be a consequence.
    """
    file: Path | None = None
    """The file that has the error, if it is not the node's own file."""
    line: int | None = field(default=None, compare=False)
    """The number of the line that has the key, or its section, if that is known."""

    def describe(self, config: Path) -> str:
        """Return the error with its file and line. `config` is the node's own file."""
        return f"{self.file or config}: {self}" + (f" (line {self.line})" if self.line else "")

    def __str__(self) -> str:
        return f"{self.key}: {self.text}" if self.key else self.text


def suggest(wrong: str, known: Iterable[str], plural: str) -> str:
    """Return a hint such as `did you mean name?`, or `known keys: name, zone` if `find_meant` finds nothing."""
    names = sorted(known)
    meant = find_meant(wrong, names)
    return f"did you mean {meant}?" if meant else f"known {plural}: {', '.join(names) or 'none'}"


def find_meant(wrong: str, known: Iterable[str]) -> str:
    """Return the known name for which `wrong` is a slip, or an empty string if there is none or more than one.

    A slip is a mistyped letter in a word, another order of the words, or a missing word after the first. A name with
    any other word is never offered, because that word may reverse the meaning: `deny_networks` is no `allow_networks`.
    """
    by_distance: dict[int, list[str]] = {}
    for name in known:
        distance = _measure_slip(_split_words(wrong), _split_words(name))
        if distance is not None:
            by_distance.setdefault(distance, []).append(name)
    nearest = by_distance[min(by_distance)] if by_distance else []
    return nearest[0] if len(nearest) == 1 else ""


def _split_words(name: str) -> list[str]:
    return re.split("[-_]", name.lower())


def _measure_slip(typed: list[str], words: list[str]) -> int | None:
    """Return how far the `typed` words are from the `words` of a known name, or None if they are no slip for it.

    The distance is -1 for a single mistyped letter, and otherwise the number of words that are missing.
    """
    if _is_typo("".join(typed), "".join(words)):
        return -1
    matched = {word for word in words if any(_is_typo(typed_word, word) for typed_word in typed)}
    has_no_other_word = all(any(_is_typo(typed_word, word) for word in words) for typed_word in typed)
    return len(words) - len(matched) if words[0] in matched and has_no_other_word else None


def _is_typo(typed: str, word: str) -> bool:
    """Return True if two words differ at most in one letter, or in the order of two adjacent letters."""
    while typed and word and typed[0] == word[0]:
        typed = typed[1:]
        word = word[1:]
    if typed[1:] in (word, word[1:]) or typed == word[1:]:
        return True
    return typed[:2] == word[1::-1] and typed[2:] == word[2:]
