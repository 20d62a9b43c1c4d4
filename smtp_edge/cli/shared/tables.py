"""Formats tables, amounts and lists of addresses for the output of commands."""

from __future__ import annotations

from collections.abc import Sequence

PAIR_WIDTH = 13


def table(head: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
    """Format a table in which each column is as wide as its widest cell."""
    cells = [[str(cell) for cell in row] for row in (head, *rows)]
    widths = [max(len(row[column]) for row in cells) for column in range(len(head))]
    return "\n".join(
        "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in cells
    )


def pairs(rows: Sequence[tuple[str, str]]) -> str:
    """Format names and values in two columns, one pair per line."""
    return "\n".join(f"{name:<{PAIR_WIDTH}}{value}" for name, value in rows)


def percent(share: float) -> str:
    return f"{share:.1%}" if share < 0.9995 else "100%"


def latency(latency_s: float | None) -> str:
    if latency_s is None:
        return "-"
    return f"{latency_s * 1000:.0f} ms" if latency_s < 10 else f"{latency_s:.1f} s"


def duration(seconds: float) -> str:
    """Format a duration in a suitable unit: `45 s`, `12 min`, `3.5 h`, `4.0 d`."""
    if seconds < 90:
        return f"{seconds:.0f} s"
    if seconds < 5400:
        return f"{seconds / 60:.0f} min"
    return f"{seconds / 3600:.1f} h" if seconds < 172_800 else f"{seconds / 86_400:.1f} d"


def size(size_bytes: int) -> str:
    for unit, name in ((2**30, "GiB"), (2**20, "MiB")):
        if size_bytes >= unit:
            return f"{size_bytes / unit:.1f} {name}"
    return f"{size_bytes / 1024:.0f} KiB"


def count_of(number: int, noun: str, plural: str = "") -> str:
    """Format a number with the singular or plural of a noun: `1 link`, `2 links`."""
    return f"{number} {noun}" if number == 1 else f"{number} {plural or noun + 's'}"


def shorten(addresses: Sequence[str], count: int = 0) -> str:
    """Format a list of addresses as "FIRST and N more". `count` is the total if `addresses` is incomplete."""
    count = max(count, len(addresses))
    more = f" and {count - 1} more" if count > 1 else ""
    return f"{addresses[0]}{more}" if addresses else "-"
