"""Reads a TOML file that the operator wrote, and reports its errors with the file's name."""

import re
import sys
import tomllib
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from gossip.limited_file import read_limited
from smtp_edge.config.files.toml_statements import Lines
from smtp_edge.config.text_files import (
    TOML_BYTES_MAX,
    TextFileError,
    decode_text,
    explain_unreadable,
    find_typographic,
)
from smtp_edge.config.values.problem import Problem

NESTING_MAX = 100
"""Most levels of lists and tables. Code that walks a configuration can then be recursive."""
_STRING_OR_COMMENT = re.compile(
    r"""  "{3} (?: [^\\] | \\. )*? "{3,5}
        | '{3} .*? '{3,5}
        | " (?: [^"\\\n] | \\. )*+ "
        | ' [^'\n]*+ '
        | (?P<comment> \# [^\n]* )""",
    re.VERBOSE | re.DOTALL,
)
_PLACE = re.compile(r"at line (\d+)")


class ConfigurationError(Exception):
    """The configuration cannot be used. The message has one line for each error, with the file's name."""

    def __init__(self, path: Path, problems: list[Problem]) -> None:
        super().__init__("\n".join(problem.describe(path) for problem in problems))
        self.path = path
        self.problems = problems


def read_toml(path: Path, remedy: str = "") -> dict[str, Any]:
    """Parse a TOML file. Raises ConfigurationError, whose text ends with `remedy` if the file does not exist."""
    try:
        text = read_toml_text(path)
    except FileNotFoundError:
        raise ConfigurationError(path, [Problem("", f"there is no such file{remedy}")]) from None
    except OSError as error:
        raise ConfigurationError(path, [Problem("", explain_unreadable(error))]) from None
    except TextFileError as error:
        raise ConfigurationError(path, [Problem("", str(error))]) from None
    try:
        return parse_toml(text)
    except ValueError as error:
        raise ConfigurationError(
            path, [Problem("", f"is not valid TOML: {error}{_explain_toml(text, error)}")]
        ) from None


def read_toml_text(path: Path) -> str:
    """Return the text of a TOML file. Raises OSError or TextFileError."""
    return decode_toml(read_limited(path, TOML_BYTES_MAX))


def decode_toml(raw: bytes) -> str:
    """Return the text of a TOML file, whose comments may be in a code page. Raises TextFileError."""
    return decode_text(raw, _STRING_OR_COMMENT)


def add_lines(config: Path, problems: Sequence[Problem]) -> list[Problem]:
    """Return the problems with the numbers of their lines."""
    lines: dict[Path, Lines] = {}
    for path in {problem.file or config for problem in problems}:
        with suppress(OSError, ValueError, TextFileError):
            text = read_toml_text(path)
            parse_toml(text)  # it may have been edited since
            lines[path] = Lines(text)
    return [
        replace(problem, line=lines[path].find(problem.key)) if (path := problem.file or config) in lines else problem
        for problem in problems
    ]


def parse_toml(text: str) -> dict[str, Any]:
    """Parse TOML text. Raises ValueError, also for values that are too deep or too long for Python to handle."""
    with suppress(RecursionError):
        table = tomllib.loads(text)
        level: list[Any] = [table]
        for _ in range(NESTING_MAX):
            if any(isinstance(value, int) and abs(value) > sys.float_info.max for value in level):
                raise ValueError("a number has too many digits")
            nested = [value for value in level if isinstance(value, dict | list)]
            level = [item for value in nested for item in (value.values() if isinstance(value, dict) else value)]
        if not level:
            return table
    raise ValueError(f"lists and tables are nested more than {NESTING_MAX} levels deep")


def _explain_toml(text: str, error: ValueError) -> str:
    """Return a hint if the line of a TOML error repeats a heading or has a typographic character, else ""."""
    place = _PLACE.search(str(error))
    lines = text.split("\n")
    if place is None or int(place[1]) > len(lines):
        return ""
    *earlier, line = lines[: int(place[1])]
    headings = [other.partition("#")[0].strip() for other in earlier]
    if (heading := line.partition("#")[0].strip()) in headings and re.fullmatch(r"\[\w+]", heading):
        return f"; move its keys into the section {heading} in line {headings.index(heading) + 1}"
    character = find_typographic(line)
    return f"; the line has {character}, where TOML needs a plain one" if character else ""
