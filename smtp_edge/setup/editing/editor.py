"""Changes values in the text of a TOML file, and keeps its comments, order and spelling.

    editor = Editor(text)
    editor.set(("sink", 0, "with", "selector"), "mesh2")
    text = editor.format()

tomlkit gets one statement at a time. Given the whole file, it would move all sections of one name together, such as
the `[[smart_host]]` sections between which the operator has written routes, and leave their comments behind.

Lines end in LF here. `smtp_edge.setup.operator_files` restores the line ends and the encoding of the file.
"""

import contextlib
import enum
import itertools
import tomllib
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

import tomlkit
from tomlkit.items import Array

from smtp_edge.base.monitoring.error_text import ExplainedError
from smtp_edge.config.files.toml_statements import (
    Place,
    is_heading,
    is_toml,
    locate_heading,
    read_keys,
    split_statements,
)
from smtp_edge.config.files.toml_text import format_key, format_value


class EditError(ExplainedError):
    """A change is impossible, because of the way in which the file is written."""


class Kind(enum.Enum):
    """What a statement is."""

    HEADING = enum.auto()
    ASSIGNMENT = enum.auto()
    COMMENT = enum.auto()
    """A line with only a comment, or a blank line."""


@dataclass(frozen=True, slots=True)
class Statement:
    """One or more whole lines of a file that are valid TOML on their own."""

    kind: Kind
    text: str
    section: Place
    """The table of the last heading so far, including this statement."""
    place: Place
    """The table or value that the statement defines. A comment has the place of what it is about."""


class Editor:
    """The text of a valid TOML file while it is being changed."""

    def __init__(self, text: str) -> None:
        self._values = tomllib.loads(text)
        """What the text must parse to. Each change is made here too, so that `format` can check the text."""
        self._statements = _parse_statements(text)

    def format(self) -> str:
        """Return the text. Raises EditError unless it parses to exactly the intended values."""
        text = "".join(statement.text for statement in self._statements)
        with contextlib.suppress(tomllib.TOMLDecodeError):
            if tomllib.loads(text) == self._values:
                return text
        raise EditError("the file cannot be edited as it is written; nothing was changed")

    def set(self, place: Place, value: object) -> None:
        """Set a key of an existing table. Raises EditError.

        A new key replaces a line on which it is commented out, or else follows the heading of its table.
        """
        _follow(self._values, place[:-1])[place[-1]] = value
        index = self._find_assignment(place)
        if index is None:
            index = self._uncomment(place)
        if index is None:
            self._insert(place, value)
        else:
            with self._edit(index, place) as table:
                _assign(table, str(place[-1]), value)

    def remove(self, place: Place) -> None:
        """Remove a key with its comments. Its value may be a section, or a list of sections."""
        parent = place[:-1]
        table = _follow(self._values, parent)
        del table[place[-1]]
        index = self._find_assignment(parent)
        if index is not None:
            with self._edit(index, place) as inline_table:
                del inline_table[place[-1]]
            return
        self._statements = [item for item in self._statements if not _is_within(item.place, place)]
        if parent and not table and not self._has_heading(parent):  # dotted keys cannot express an empty table
            self.remove(parent)

    def append_section(self, name: str, text: str) -> None:
        """Add the `text` of a section `[[name]]` at the end of the file. Raises EditError."""
        before = self.format()
        self._values.setdefault(name, []).extend(tomllib.loads(text)[name])
        self._statements = _parse_statements(before + text)
        self.format()

    def quote(self, place: Place) -> str:
        """Return the assignment of a key for use below another heading, with its comments if it has its own lines."""
        lines = [item.text for item in self._statements if item.place == place and item.section == place[:-1]]
        return "".join(lines) or _format_assignment(place[-1:], _follow(self._values, place))

    def _has_heading(self, table: Place) -> bool:
        return any(item.kind is Kind.HEADING and item.place == table for item in self._statements)

    def _find_assignment(self, place: Place) -> int | None:
        """Return the index of the assignment whose value is or contains `place`."""
        for index, statement in enumerate(self._statements):
            if statement.kind is Kind.ASSIGNMENT and _is_within(place, statement.place):
                return index
        return None

    def _uncomment(self, place: Place) -> int | None:
        """Turn the first comment of the form `# key = value` into an assignment, and return its index."""
        for index, statement in enumerate(self._statements):
            if statement.kind is Kind.COMMENT and statement.section == place[:-1]:
                indent, _, comment = statement.text.partition("#")
                text = indent + comment.lstrip()
                if _is_assignment_to(text, place[-1]):
                    self._statements[index] = replace(statement, kind=Kind.ASSIGNMENT, text=text, place=place)
                    return index
        return None

    def _insert(self, place: Place, value: object) -> None:
        """Add an assignment after the heading of its table, or after a dotted key of that table. Raises EditError."""
        table = place[:-1]
        for index, statement in enumerate(self._statements):
            is_heading = statement.kind is Kind.HEADING and statement.place == table
            is_sibling = statement.kind is Kind.ASSIGNMENT and statement.place[:-1] == table
            if is_heading or is_sibling:
                text = _format_assignment(place[len(statement.section) :], value)
                self._statements.insert(index + 1, Statement(Kind.ASSIGNMENT, text, statement.section, place))
                return
        raise EditError(f"the file has no section for {place[-1]}; nothing was changed")

    @contextlib.contextmanager
    def _edit(self, index: int, place: Place) -> Iterator[Any]:
        """Yield tomlkit's table for the key `place` within one statement, and then take over its changes."""
        statement = self._statements[index]
        document = tomlkit.parse(statement.text)
        yield _follow(document, place[len(statement.section) : -1])
        self._statements[index] = replace(statement, text=document.as_string())


def _assign(table: Any, key: str, value: object) -> None:
    """Set a key in a table of tomlkit. A list that only grows keeps its layout, and the comments between its items."""
    old = table.get(key)
    if isinstance(old, Array) and isinstance(value, list) and value[: len(old)] == old:
        old.extend(map(_build_item, value[len(old) :]))
    else:
        table[key] = _build_item(value)


def _build_item(value: object) -> Any:
    """Convert a value for tomlkit, whose own conversion uses escapes of TOML 1.1 that a node cannot read."""
    return tomlkit.value(format_value(value))


def _format_assignment(keys: Place, value: object) -> str:
    dotted_key = ".".join(format_key(str(key)) for key in keys)
    return f"{dotted_key} = {format_value(value)}\n"


def _follow(value: Any, place: Place) -> Any:
    for step in place:
        value = value[step]
    return value


def _is_within(place: Place, outer: Place) -> bool:
    return place[: len(outer)] == outer


# -- reading a text ----------------------------------------------------------------------------------------------------


def _parse_statements(text: str) -> list[Statement]:
    """Divide a TOML text into statements, and find the place of each."""
    statements: list[Statement] = []
    comments: list[str] = []
    section: Place = ()
    counts: Counter[Place] = Counter()
    for lines in split_statements(text):
        keys = read_keys(lines)
        if not keys:
            comments.append(lines)
            continue
        if is_heading(lines):
            place = locate_heading(keys, counts, is_list=lines.lstrip().startswith("[["))
            statement = Statement(Kind.HEADING, lines, place, place)
            closing = _count_closing_comments(comments) if section else 0
        else:
            statement = Statement(Kind.ASSIGNMENT, lines, section, section + keys)
            closing = 0
        statements += [Statement(Kind.COMMENT, line, section, section) for line in comments[:closing]]
        statements += [Statement(Kind.COMMENT, line, section, statement.place) for line in comments[closing:]]
        statements.append(statement)
        section = statement.section
        comments = []
    return statements + [Statement(Kind.COMMENT, line, section, section) for line in comments]


def _is_assignment_to(line: str, key: str | int) -> bool:
    return is_toml(line) and not is_heading(line) and read_keys(line) == (key,)


def _count_closing_comments(comments: list[str]) -> int:
    """Count the comments above a heading that belong to the previous section, because a blank line follows them."""
    adjoining = len(list(itertools.takewhile(str.strip, comments)))
    return adjoining if adjoining < len(comments) else 0
