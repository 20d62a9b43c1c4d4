"""Formats keys and values as TOML, for the commands that write configuration files. `tomllib` only reads."""

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any


def format_key(key: str) -> str:
    """Format a key, in quotes if it needs them."""
    return key if re.fullmatch(r"[A-Za-z0-9_-]+", key) else format_value(key)


def format_value(value: object) -> str:
    """Format a value on one line. Strings, numbers and booleans are written as in JSON, except that DEL is escaped."""
    if isinstance(value, Mapping):
        return "{ " + ", ".join(f"{format_key(key)} = {format_value(item)}" for key, item in value.items()) + " }"
    if isinstance(value, list | tuple):
        return "[" + ", ".join(map(format_value, value)) + "]"
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")


def build_toml(sections: Mapping[str, Any]) -> str:
    """Format sections as TOML text, with a blank line after each."""
    return "".join(f"{line}\n" for line in _build_lines(sections))


def _build_lines(sections: Mapping[str, Any]) -> Iterator[str]:
    for name, value in sections.items():
        several = isinstance(value, list)
        for section in value if several else [value]:
            yield f"[[{format_key(name)}]]" if several else f"[{format_key(name)}]"
            yield from (f"{format_key(key)} = {format_value(item)}" for key, item in section.items())
            yield ""
