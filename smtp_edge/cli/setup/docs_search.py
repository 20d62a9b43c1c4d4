"""Searches sections of the manual with SQLite's FTS5, which ranks them and knows the endings of English words.

The manual is small, so each search builds its own index in memory.
"""

import re
import sqlite3
from collections.abc import Iterable
from contextlib import closing
from dataclasses import dataclass

HEADING_WEIGHT = 8
"""A word in a heading counts this many times as much as one in the text."""
EXCERPT_WORDS = 16
MARKUP = re.compile(r"\[(?P<label>[^][]*)\]\([^)]*\)|```\w*|`|\*\*|\|-*")
"""Links, of which only the label is text, and the marks of code, bold type and tables."""


@dataclass(frozen=True, slots=True)
class Section:
    place: str
    """The argument with which `smtpmesh docs` shows the section."""
    heading: str
    text: str


def find_sections(sections: Iterable[Section], query: str) -> list[Section]:
    """Return the sections that have all words of a query, the best first, each with an excerpt as its text.

    The parts of a word such as `queue.lifetime_s` must stand together. Nothing in the query is an operator.
    Raises sqlite3.OperationalError if SQLite was built without FTS5.
    """
    phrases = [" ".join(re.findall(r"[^\W_]+", word)) for word in query.split()]
    expression = " ".join(f'"{phrase}"' for phrase in phrases if phrase)
    if not expression:
        return []
    with closing(sqlite3.connect(":memory:")) as index:
        index.execute("CREATE VIRTUAL TABLE section USING fts5(place UNINDEXED, heading, text, tokenize=porter)")
        for section in sections:
            row = (section.place, section.heading, _remove_markup(section.text))
            index.execute("INSERT INTO section VALUES (?, ?, ?)", row)
        found = index.execute(
            "SELECT place, heading, snippet(section, 2, '', '', '...', ?) FROM section"
            " WHERE section MATCH ? ORDER BY bm25(section, 0, ?, 1)",
            (EXCERPT_WORDS, expression, HEADING_WEIGHT),
        )
        return [Section(*columns) for columns in found]


def _remove_markup(text: str) -> str:
    plain = MARKUP.sub(r"\g<label>", text)
    return " ".join(plain.split())
