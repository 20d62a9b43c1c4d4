"""Reads the operator's tables: the files of users, senders, recipients, aliases and address rewrites.

All tables share the rules of this module, and differ only in what the fields of a line mean:

    encodings and line ends    as in `text_files`
    invisible characters       as in `text_files.drop_invisible`
    `#`                        begins a comment, at the start of a line or of a field
    an indented line           continues the previous line, as in Postfix
    fields                     are separated by blanks, commas or semicolons, and may be quoted as in CSV

A line that cannot be understood is an error with its number. The manual is `docs/addresses.md`.
"""

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from gossip.limited_file import FileTooLarge, read_limited
from router.patterns import ADDRESSES, NULL_SENDER, POSTMASTER
from smtp_edge.config.text_files import COMMENT_LINE, TextFileError, decode_text, drop_invisible
from smtp_edge.config.values.section import show_value

FILE_BYTES_MAX = 64 * 1024 * 1024
"""The largest file of a table. The whole table is kept in memory."""
REASON_CHARACTERS_MAX = 300
"""The longest text about a wrong line. It may quote the line, which in a wrong file can be all of the file."""
BLANKS = " \t\f\v"
_FIELD = re.compile(r'#.*|(?:[^\s,;"]+|"(?:[^"\\\n]+|\\.)*"?)+')
"""Matches a comment or a field. The closing quote is optional, so that the search never backtracks."""


class TableError(ValueError):
    """Raised for a mistake in a table. The message names the line."""

    line_number = 0
    """The number of the first line of the entry that has the mistake, or 0 if that is not known."""


Skip = Callable[[TableError], None]
"""Called for a line that Postfix would skip with a warning. The line is left out unless the call raises an error."""


def skip_nothing(error: TableError) -> None:
    """Raise the error about a line, instead of skipping the line."""
    raise error from None


@dataclass(slots=True)
class Line:
    """One entry of a table, with its continuation lines, each without the blanks around it."""

    number: int
    """The number of the entry's first line in the file, counted from 1."""
    text: str

    def refuse(self, reason: str) -> TableError:
        """Return the error to raise for a mistake in this entry. A long reason loses its middle."""
        if len(reason) > REASON_CHARACTERS_MAX:
            half = REASON_CHARACTERS_MAX // 2
            reason = f"{reason[:half]}...{reason[-half:]}"
        error = TableError(f"line {self.number}: {reason}")
        error.line_number = self.number
        return error

    def parse_pattern(self, field: str) -> str:
        """Return the parsed form of the address pattern in one of this entry's fields. Raises TableError.

        A domain needs its `@` in a file, because a bare word is more often a column title or a user's name.
        """
        if "@" not in field and not field.startswith(("*", ".")) and field.lower() not in (NULL_SENDER, POSTMASTER):
            raise self.refuse(f"{show_value(field)} is not an address; write ann@example.org or @example.org")
        try:
            return ADDRESSES.parse(field)
        except ValueError as error:
            raise self.refuse(str(error)) from None


def load_table[T](path: Path, parse: Callable[[str], T], doubt: Skip = skip_nothing, *, is_exact: bool = False) -> T:
    """Read a file, and return what `parse` makes of its text. Raises OSError, or TableError with the file's name."""
    return parse_table(path, read_table(path), parse, doubt, is_exact=is_exact)


def read_table(path: Path) -> bytes:
    """Return the bytes of a table's file. Raises OSError, or TableError if it is too large."""
    try:
        return read_limited(path, FILE_BYTES_MAX)
    except FileTooLarge:
        raise TableError(f"{path} is larger than {FILE_BYTES_MAX >> 20} MiB") from None


def parse_table[T](path: Path, raw: bytes, parse: Callable[[str], T], doubt: Skip, *, is_exact: bool) -> T:
    """Return what `parse` makes of the text in a file's bytes. Raises TableError with the file's name."""
    try:
        return parse(clean_table(decode_text(raw, COMMENT_LINE), doubt, is_exact=is_exact))
    except TextFileError as error:
        raise TableError(f"{path} {error}") from None
    except TableError as error:
        raise TableError(f"{path}: {error}") from None


def clean_table(text: str, doubt: Skip = skip_nothing, *, is_exact: bool = False) -> str:
    """Apply `drop_invisible` to each line, and call `doubt` for the lines whose meaning is not plain."""
    lines = text.split("\n")
    for at, line in enumerate(lines):
        if line.isascii() and line.replace("\t", "").isprintable():  # block lists have millions of such lines
            continue
        lines[at], doubtful = drop_invisible(line, is_exact=is_exact)
        is_unindented = line[0].isspace() and lines[at][:1] not in f"#{BLANKS}"
        if doubtful:
            doubt(Line(at + 1, line).refuse(f"it has {doubtful}; type the line again"))
        elif is_unindented and doubt is not skip_nothing:  # this is worth a warning, but no refusal of the file
            doubt(Line(at + 1, line).refuse("it begins with an unusual space, which does not continue an entry"))
    return "\n".join(lines)


def split_lines(text: str, *, stands_alone: Callable[[str], bool] = lambda _line: False) -> Iterator[Line]:
    """Yield the entries of a table, without comment lines and empty rows. Raises TableError.

    An indented line continues the previous entry, unless `stands_alone` finds that it is an entry by itself.
    """
    began = 0
    parts: list[str] = []
    for number, line in enumerate(text.split("\n"), 1):
        stripped = line.strip()
        if stripped.startswith("#") or not stripped.strip(',;" \t'):  # spreadsheets save an empty row as separators
            continue
        if line[0] not in " \t" or stands_alone(stripped):
            if parts:
                yield Line(began, "\n".join(parts))
            began = number
            parts = [stripped]
        elif parts:
            parts.append(stripped)
        else:
            raise Line(number, line).refuse("it is indented, but there is no entry to continue")
    if parts:
        yield Line(began, "\n".join(parts))


def split_postfix_lines(text: str, skip: Skip = skip_nothing) -> Iterator[Line]:
    """Yield the logical lines of one of Postfix's files. Raises TableError.

    Unlike `split_lines`, this keeps the blanks between continued lines, because they can be part of a pattern.
    """
    began = 0
    parts: list[str] = []
    for number, line in enumerate(text.split("\n"), 1):
        if line.lstrip(BLANKS)[:1] in ("", "#"):
            continue
        if line[0] not in BLANKS:
            if parts:
                yield Line(began, "".join(parts).rstrip(BLANKS))
            began = number
            parts = []
        elif not parts:
            skip(Line(number, line).refuse("it is indented, but there is no entry to continue"))
            continue
        parts.append(line)
    if parts:
        yield Line(began, "".join(parts).rstrip(BLANKS))


def split_fields(text: str) -> list[str]:
    """Return the non-empty fields of an entry, without comments and without the quotes around whole fields."""
    fields = []
    for field in _FIELD.findall(text):
        if field.startswith("#"):
            continue
        if len(field) > 1 and field[0] == field[-1] == '"':
            field = field[1:-1].replace('""', '"').strip()
        if field:
            fields.append(field)
    return fields
