"""Formats durations, counts and lists for operators."""

from __future__ import annotations

from collections.abc import Iterable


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


def percent(share: float) -> str:
    """Format a part of 1 as a percentage."""
    return f"{share:.1%}" if share < 0.9995 else "100%"


def count_of(number: int, noun: str, plural: str = "") -> str:
    """Format a number with the singular or plural of a noun: `1 link`, `2 links`."""
    return f"{number} {noun}" if number == 1 else f"{number} {plural or noun + 's'}"


def count_deliveries(number: int) -> str:
    """Format a number of deliveries: `1 delivery`, `2 deliveries`."""
    return count_of(number, "delivery", "deliveries")


def join_with_and(items: Iterable[str]) -> str:
    """Format a list as a sentence has it: `a`, `a and b`, `a, b and c`."""
    texts = list(items)
    return f"{', '.join(texts[:-1])} and {texts[-1]}" if len(texts) > 1 else "".join(texts)
