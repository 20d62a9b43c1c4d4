"""An error in a configuration, as a value: the key, what is wrong with it, and how to correct it."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Problem:
    """One error. `text` continues a sentence that begins with the key."""

    key: str
    text: str
    depends_on: tuple[str, ...] = ()
    """Other sections that the check read: while one of them has errors, this one is not reported."""

    def __str__(self) -> str:
        return f"{self.key}: {self.text}" if self.key else self.text


def suggest(wrong: str, known: Iterable[str], plural: str) -> str:
    """`did you mean name?`, or `known keys: name, zone` if none is near."""
    import difflib  # not kept in a node whose file is right

    words = sorted(known)
    near = difflib.get_close_matches(wrong, words, n=1, cutoff=0.5)
    return f"did you mean {near[0]}?" if near else f"known {plural}: {', '.join(words) or 'none'}"
