"""Patterns of access rules: `*` stands for anything, case does not matter. Pure."""

from __future__ import annotations

import re
from collections.abc import Sequence

NULL_SENDER = "<>"
EVERYTHING = "*"


def compile_globs(patterns: Sequence[str]) -> re.Pattern[str] | None:
    """Patterns in lower case as one expression; None if there is none."""
    return re.compile("|".join(_translate(pattern) for pattern in patterns), re.DOTALL) if patterns else None


def as_addresses(patterns: Sequence[str]) -> tuple[str, ...]:
    """Patterns of addresses: one without `@` is a domain's, `<>` the null reverse-path."""
    whole = (NULL_SENDER, EVERYTHING)
    return tuple(pattern if "@" in pattern or pattern in whole else f"*@{pattern}" for pattern in patterns)


def covers(pattern: str, other: str) -> bool:
    """True if `pattern` matches everything that `other` matches. Only a star in `pattern` matches one in `other`."""
    return re.fullmatch(_translate(pattern), other, re.DOTALL) is not None


def _translate(pattern: str) -> str:
    """Return a regular expression for a glob. Atomic groups, as in `fnmatch`, keep several stars from backtracking."""
    first, *rest = map(re.escape, re.split(r"\*+", pattern))
    return first + "".join(f"(?>.*?{piece})" for piece in rest[:-1]) + (f".*{rest[-1]}" if rest else "")
