"""Divides valid TOML text into statements, to find the line of a key or to edit it. This module does no I/O."""

import re
import tomllib
from collections import Counter
from collections.abc import Iterator
from typing import Any

Place = tuple[str | int, ...]
"""The keys and list indexes that lead to a value, such as `("listener", 0, "listen")`."""

VALUE_ENDS = ("]", "}", '"""', "'''")
"""A value of several lines can end only on a line that has one of these."""
_KEY = re.compile(r"""(?:[^"'=#\n]|"(?:[^"\\]|\\.)*+"|'[^']*+')++=""")
"""Matches the key of an assignment, with its equals sign."""


class Lines:
    """The line numbers of the headings and assignments in a valid TOML text."""

    def __init__(self, text: str) -> None:
        self._lines: dict[Place, int] = {}
        section: Place = ()
        counts: Counter[Place] = Counter()
        number = 1
        for statement in split_statements(text):
            keys = read_keys(statement)
            if is_heading(statement):
                section = locate_heading(keys, counts, is_list=statement.lstrip().startswith("[["))
                keys = ()
            place = section + keys
            for length in range(1, len(place) + 1):
                self._lines.setdefault(place[:length], number)
            number += statement.count("\n")

    def find(self, key: str) -> int | None:
        """Return the line of a key such as `route[1].via`. Without the key, return that of its section, or None."""
        place = tuple(int(index) if index else name for index, name in re.findall(r"\[(\d+)\]|([^.\[]+)", key))
        prefixes = (place[:length] for length in range(len(place), 0, -1))
        return next((self._lines[prefix] for prefix in prefixes if prefix in self._lines), None)


def split_statements(text: str) -> Iterator[str]:
    """Yield the text of each heading, assignment, comment and blank line. Each ends with a line end."""
    lines: list[str] = []
    for line in text.removesuffix("\n").split("\n"):
        lines.append(f"{line}\n")
        may_end = len(lines) == 1 or any(end in line for end in VALUE_ENDS)
        if may_end and is_toml("".join(lines)):
            yield "".join(lines)
            lines = []


def is_toml(text: str) -> bool:
    try:
        tomllib.loads(text)
    except tomllib.TOMLDecodeError:
        return False
    return True


def is_heading(statement: str) -> bool:
    return statement.lstrip().startswith("[")


def read_keys(statement: str) -> Place:
    """Return the parts of a statement's dotted key or heading. A comment has none."""
    keys: Place = ()
    item: Any = tomllib.loads(statement if is_heading(statement) else _drop_value(statement))
    while isinstance(item, dict) and item:
        (key,) = item
        keys += (key,)
        item = item[key]
    return keys


def _drop_value(statement: str) -> str:
    """Return an assignment with 0 as its value, because an inline table would look like more parts of the key."""
    key = _KEY.match(statement)
    return f"{key[0]} 0" if key else ""


def locate_heading(keys: Place, counts: Counter[Place], *, is_list: bool) -> Place:
    """Return the place of the table that a heading begins.

    `counts` has the number of sections so far in each list of sections. With `is_list`, the heading adds one.
    """
    place: Place = ()
    for depth, key in enumerate(keys, 1):
        place += (key,)
        if is_list and depth == len(keys):
            counts[place] += 1
        if place in counts:
            place += (counts[place] - 1,)
    return place
