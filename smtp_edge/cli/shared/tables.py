"""Formats tables, amounts and lists of addresses for the output of commands."""

import re
import textwrap
from collections.abc import Sequence
from itertools import chain, repeat

from smtp_edge.base.monitoring.amounts import count_of as count_of
from smtp_edge.base.monitoring.amounts import duration as duration
from smtp_edge.base.monitoring.amounts import latency as latency
from smtp_edge.base.monitoring.amounts import percent as percent
from smtp_edge.base.monitoring.amounts import size as size

WIDTH = 120
"""The most columns that a line of output takes."""
PAIR_WIDTH = 13
"""The default width of the column of names in `pairs`."""
GAP = "  "
LAST_COLUMN_MIN = 30
"""If less space is left for a table's last column, a cell that does not fit there goes below its row."""
BELOW = "    "
_COMMAND = re.compile(r"`[^`]{1,70}`")
"""Matches a quoted command, which is kept on one line so that it can be copied."""


def table(
    head: Sequence[str], rows: Sequence[Sequence[object]], *, fit: bool = True, remarks: Sequence[str] = ()
) -> str:
    """Format a table in which each column is as wide as its widest cell.

    With `fit`, the last column is wrapped at `WIDTH`. No cell is cut, so that ids and addresses can be copied.
    `remarks` has a text for each row, which is printed below the row unless it is empty.
    """
    cells = [[printable(str(cell)) for cell in row] for row in (head, *rows)]
    widths = [max(len(row[column]) for row in cells) for column in range(len(head) - 1)]
    lines = []
    for (*first, last), remark in zip(cells, chain([""], remarks, repeat("")), strict=False):
        start = "".join(cell.ljust(width) + GAP for cell, width in zip(first, widths, strict=True))
        if not fit:
            lines.append((start + last).rstrip())
        elif len(start) + len(last) <= WIDTH or len(start) + LAST_COLUMN_MIN <= WIDTH:
            lines.append(_fill(start, last, " " * len(start)))
        else:
            lines += [start.rstrip(), _fill(BELOW, last, BELOW)]
        lines += [_fill(BELOW, printable(line), BELOW) for line in remark.split("\n") if line]
    return "\n".join(lines)


def wrap(text: str) -> str:
    """Break each line of a text that is wider than `WIDTH` between words, and indent the continuations."""
    return "\n".join(_fill("", printable(line), BELOW) for line in text.split("\n"))


def printable(text: str) -> str:
    """Replace the control characters in text, which may come from a remote server, so that a terminal shows it."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else " " if char.isspace() else "?" for char in text)


def _fill(start: str, text: str, indent: str) -> str:
    """Return `start` and `text` wrapped at `WIDTH`, with `indent` before each further line."""
    if len(start) + len(text) <= WIDTH or not text.strip():
        return (start + text).rstrip()
    joined = _COMMAND.sub(lambda command: command[0].replace(" ", "\0"), text)
    lines = textwrap.fill(
        joined, WIDTH, initial_indent=start, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False
    )
    return lines.replace("\0", " ")


def pairs(rows: Sequence[tuple[str, str]], width: int = PAIR_WIDTH) -> str:
    """Format names and values in two columns, of which the first is `width` wide. Long values are wrapped."""
    width = max([width, *(len(label) + 1 for label, _ in rows)])
    return "\n".join(_fill(name.ljust(width), printable(value), " " * width) for name, value in rows)


def shorten(addresses: Sequence[str], count: int = 0) -> str:
    """Format a list of addresses as "FIRST and N more". `count` is the total if `addresses` is incomplete."""
    count = max(count, len(addresses))
    more = f" and {count - 1} more" if count > 1 else ""
    return f"{addresses[0]}{more}" if addresses else "-"
