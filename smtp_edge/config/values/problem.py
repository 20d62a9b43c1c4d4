"""Describes an error in a configuration: the key, what is wrong with it, and how to correct it."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Problem:
    """An error in a configuration file. `text` continues a sentence that begins with `key`."""

    key: str
    text: str
    depends_on: tuple[str, ...] = ()
    """Other sections whose values were used to find this error.

    The error is not reported while one of them has errors of its own, because it may only be a consequence.
    """

    def __str__(self) -> str:
        return f"{self.key}: {self.text}" if self.key else self.text


def suggest(wrong: str, known: Iterable[str], plural: str) -> str:
    """Return a hint such as `did you mean name?`, or `known keys: name, zone` if no known word is similar."""
    import difflib  # imported late, so that a node with a valid file never loads it

    words = sorted(known)
    near = difflib.get_close_matches(wrong, words, n=1, cutoff=0.5)
    return f"did you mean {near[0]}?" if near else f"known {plural}: {', '.join(words) or 'none'}"
