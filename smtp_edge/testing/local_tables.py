"""Finds out whether the tables and files of a section are plain text on this machine, so that a test can use them."""

import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from smtp_edge.base.tables.match_list import COMMENT
from smtp_edge.config.files.named_files import list_named_files
from smtp_edge.config.text_files import COMMENT_LINE, TextFileError, drop_invisible, read_text
from smtp_edge.config.values.table_names import TYPES
from smtp_edge.testing.allowed import TABLE_TYPES

_TABLE = re.compile(rf"(?<![\w:.-])(?:proxy:)?({'|'.join(TYPES)}):\S")
_FILE_OF_ITEMS = re.compile(r"(?<![^\s,!])/[^\s,]+")


def find_obstacle(kind: str, section: Mapping[str, Any]) -> str:
    """Return why a test cannot use a section's tables and files, or an empty string. Its paths must be absolute."""
    for text in _list_texts(section, set()):
        for table_type in _TABLE.findall(text):
            if table_type not in TABLE_TYPES:
                return f"its {table_type} table is outside the test"
    for file in list_named_files({kind: dict(section)}, Path("/")):
        if not os.access(file.path, os.R_OK):
            return f"{file.path} cannot be read"
    return ""


def _list_texts(value: object, seen: set[str]) -> Iterator[str]:
    """Yield each text in a value, and those of the files that it names as lists of items, which may name tables."""
    if isinstance(value, Mapping | list):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _list_texts(item, seen)
    elif isinstance(value, str):
        text = drop_invisible(value)[0]
        yield text
        for path in {text.strip().lstrip("!"), *_FILE_OF_ITEMS.findall(text)} - seen:
            seen.add(path)
            yield from _list_texts(_read_items(path), seen)


def _read_items(path: str) -> str | None:
    """Return the text of a file without its comments, or None if the path names no readable text."""
    try:
        return COMMENT.sub("", read_text(Path(path), COMMENT_LINE)) if os.path.isfile(path) else None
    except OSError, TextFileError:
        return None
