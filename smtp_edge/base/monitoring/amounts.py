"""Formats durations, sizes, counts and lists for operators, and parses the durations that they write."""

import re
from collections.abc import Iterable, Sequence

_DURATION = re.compile(r"(\d+(?:\.\d+)?)\s*(ms|s|m|h|d)?")
_UNITS_S = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86_400.0}


def parse_duration(text: str) -> float | None:
    """Return the seconds of `500ms`, `90s`, `30m`, `2h`, `1d` or a plain number, or None for any other text."""
    match = _DURATION.fullmatch(text.strip())
    return float(match[1]) * _UNITS_S[match[2] or "s"] if match else None


def duration(seconds: float) -> str:
    """Format a duration in a suitable unit: `45 s`, `12 min`, `3.5 h`, `4.0 d`."""
    if seconds < 90:
        return f"{seconds:.0f} s"
    if seconds < 5400:
        return f"{seconds / 60:.0f} min"
    return f"{seconds / 3600:.1f} h" if seconds < 172_800 else f"{seconds / 86_400:.1f} d"


def bound(bound_s: float) -> str:
    """Format the upper bound of a bucket of delays: `0.3 s`, `5 min`, `4 h`."""
    if bound_s >= 3600:
        return f"{bound_s / 3600:g} h"
    if bound_s >= 60:
        return f"{bound_s / 60:g} min"
    return f"{bound_s:g} s"


def latency(latency_s: float | None) -> str:
    """Format a latency as `52 ms` or `12.5 s`, or as `-` if it is not known."""
    if latency_s is None:
        return "-"
    return f"{latency_s * 1000:.0f} ms" if latency_s < 10 else f"{latency_s:.1f} s"


def size(size_bytes: int) -> str:
    """Format a size in a suitable unit: `12 bytes`, `40 KiB`, `1.5 MiB`, `2.0 GiB`."""
    for unit, name in ((2**30, "GiB"), (2**20, "MiB")):
        if size_bytes >= unit:
            return f"{size_bytes / unit:.1f} {name}"
    return f"{size_bytes / 1024:.0f} KiB" if size_bytes >= 1024 else count_of(size_bytes, "byte")


def percent(share: float) -> str:
    """Format a part of 1 as a percentage."""
    return f"{share:.1%}" if share < 0.9995 else "100%"


def count_of(number: int, noun: str, plural: str = "") -> str:
    """Format a number with the singular or plural of a noun: `1 link`, `2 links`."""
    return f"{number} {noun}" if number == 1 else f"{number} {plural or noun + 's'}"


def count_deliveries(number: int) -> str:
    """Format a number of deliveries: `1 delivery`, `2 deliveries`."""
    return count_of(number, "delivery", "deliveries")


def join_some(items: Sequence[str], shown_max: int = 1) -> str:
    """Format the first items of a list, and count the others: `a, b and 3 more`."""
    shown = ", ".join(items[:shown_max])
    return f"{shown} and {len(items) - shown_max} more" if len(items) > shown_max else shown


def join_with_and(items: Iterable[str]) -> str:
    """Format a list as a sentence has it: `a`, `a and b`, `a, b and c`."""
    texts = list(items)
    return f"{', '.join(texts[:-1])} and {texts[-1]}" if len(texts) > 1 else "".join(texts)
