"""The patterns of access rules, in which `*` matches anything and case does not matter."""

from __future__ import annotations

import re
from collections.abc import Sequence

NULL_SENDER = "<>"
EVERYTHING = "*"


def compile_globs(patterns: Sequence[str]) -> re.Pattern[str] | None:
    """Compile lower-case patterns into one regular expression. Return None if there are no patterns."""
    return re.compile("|".join(_translate(pattern) for pattern in patterns), re.DOTALL) if patterns else None


def as_addresses(patterns: Sequence[str]) -> tuple[str, ...]:
    """Turn each pattern without `@` into one for all addresses of that domain. `<>` and `*` stay unchanged."""
    whole = (NULL_SENDER, EVERYTHING)
    return tuple(pattern if "@" in pattern or pattern in whole else f"*@{pattern}" for pattern in patterns)


def covers(pattern: str, other: str) -> bool:
    """Return True if `pattern` matches everything that `other` matches."""
    return re.fullmatch(_translate(pattern), other, re.DOTALL) is not None


def _translate(pattern: str) -> str:
    """Return a regular expression for a glob. Atomic groups, as in `fnmatch`, keep several stars from backtracking."""
    first, *rest = map(re.escape, re.split(r"\*+", pattern))
    return first + "".join(f"(?>.*?{piece})" for piece in rest[:-1]) + (f".*{rest[-1]}" if rest else "")
