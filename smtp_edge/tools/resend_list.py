"""The list of messages that `find --archive` writes and `send --list` reads. This module does no I/O.

Each line has a file of the `archive` sink and some recipients, quoted as for a shell:

    /archive/2027/01/04/140002.000123-1f.eml -- ann@example.net bob@example.net
    /archive/2027/01/04/140007.000456-2e.eml --check=5f1d0c9a -- sue@example.net

People edit the list, so an address may end up beside the wrong file. An address belongs to a file if the file's
envelope has it. The targets of an alias are not there, so `--check` has a code for each, which is computed from the
address and the file's name. The codes reveal mistakes; they are no protection against forgery.
"""

import hashlib
import re
import shlex
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from router.addresses import canonical_address
from smtp_edge.config.text_files import drop_invisible

LINE_CHARACTERS_MAX = 1_000_000
"""The longest line, which has room for some 20,000 recipients."""
START_CHARACTERS_MAX = 5000
"""The name of the file is within these first characters of a line, since a path has at most 4096 bytes."""
SHOWN_CHARACTERS_MAX = 100
END_OF_OPTIONS = "--"
CHECK = "--check="
CODE_DIGITS = 8
CODE_SEPARATOR = "."
"""Spreadsheets do not divide a line at this character."""
DELIMITERS = ",;\t"
"""What spreadsheets put between cells."""
_QUOTED_CELL = re.compile(rf'''(?<![^{DELIMITERS}])"(?P<cell>(?:[^"]|"")*)"(?![^{DELIMITERS}])|'[^']*'|"'"''')
"""Matches a cell in a spreadsheet's quotes, or else the shell's quoting, within which no cell begins."""


class LineError(ValueError):
    """A line of the list cannot be read. The text gives the reason."""


@dataclass(frozen=True, slots=True)
class ListedMail:
    """A line of the list."""

    file: Path
    recipients: tuple[str, ...]
    codes: str = ""
    """The value of `--check`."""

    def __str__(self) -> str:
        options = [CHECK + self.codes] if self.codes else []
        return " ".join(map(_quote, [str(self.file), *options, END_OF_OPTIONS, *self.recipients]))

    def list_foreign(self, archived: Iterable[str]) -> list[str]:
        """Return the recipients that do not belong to the file, whose envelope has the recipients `archived`."""
        codes = set(self.codes.lower().split(CODE_SEPARATOR))
        return [to for to in _list_others(self.recipients, archived) if _compute_code(self.file, to) not in codes]


def build_line(file: Path, recipients: Sequence[str], archived: Iterable[str]) -> ListedMail:
    """Build the line for some recipients of a file whose envelope has the recipients `archived`."""
    codes = [_compute_code(file, to) for to in _list_others(recipients, archived)]
    return ListedMail(file, tuple(recipients), CODE_SEPARATOR.join(codes))


def parse_line(line: str) -> ListedMail | None:
    """Parse a line as an editor or a spreadsheet has saved it. Raises LineError.

    Return None if it is empty or a comment, or if all its addresses have been deleted.
    """
    if len(line) > LINE_CHARACTERS_MAX:
        raise LineError(f"it is longer than {LINE_CHARACTERS_MAX} characters")
    start = line[:START_CHARACTERS_MAX]
    if start != line and ".eml" not in start and not start.lstrip().startswith("#"):  # splitting a long word takes long
        raise LineError(f"it begins with {start[:SHOWN_CHARACTERS_MAX]!r}, and not with a file of the archive")
    line = _QUOTED_CELL.sub(_unquote_cell, drop_invisible(line)[0].strip())
    if line.lstrip().startswith("#"):
        return None
    file, *words = _split_words(line) or [""]
    if not file:
        return None
    if not _is_file(file):
        raise LineError(f"it begins with {file[:SHOWN_CHARACTERS_MAX]!r}, and not with a file of the archive")
    if not words:
        raise LineError("it names no recipient")
    codes = words.pop(0).removeprefix(CHECK) if words[0].startswith(CHECK) else ""
    recipients = words[1:] if words[:1] == [END_OF_OPTIONS] else words
    if any(map(_is_file, recipients)):
        raise LineError("two lines are joined; give each file a line of its own")
    if END_OF_OPTIONS in recipients:
        raise LineError(f"{recipients[0]!r} stands before {END_OF_OPTIONS}; in a spreadsheet, import all cells as text")
    return ListedMail(Path(file), tuple(recipients), codes) if recipients else None


def has_second_line(recipients: Collection[str]) -> bool:
    """Return True if the words of another line are among some recipients."""
    return END_OF_OPTIONS in recipients or any(map(_is_file, recipients))


def _is_file(word: str) -> bool:
    """Return True if a word names a file of the archive. Only the name of a folder may contain an at sign."""
    return word.endswith(".eml") and "@" not in word.rpartition("/")[2]


def _quote(word: str) -> str:
    """Quote a word for a shell, and also if it has a comma, which would end a cell."""
    quoted = shlex.quote(word)
    return f"'{word}'" if quoted == word and "," in word else quoted


def _split_words(line: str) -> list[str]:
    """Split a line at blanks and between cells, and remove the shell's quotes. Raises LineError."""
    lexer = shlex.shlex(line, posix=True)
    lexer.whitespace = f" {DELIMITERS}"
    lexer.whitespace_split = True
    lexer.commenters = ""
    try:
        return [word for word in lexer if word]
    except ValueError:
        raise LineError("a quote is not closed") from None


def _unquote_cell(found: re.Match[str]) -> str:
    return found[0] if found["cell"] is None else found["cell"].replace('""', '"')


def _list_others(recipients: Iterable[str], archived: Iterable[str]) -> list[str]:
    known = set(map(canonical_address, archived))
    return [to for to in recipients if canonical_address(to) not in known]


def _compute_code(file: Path, recipient: str) -> str:
    text = f"{file.name} {canonical_address(recipient)}"
    return hashlib.sha256(text.encode("utf-8", "surrogateescape")).hexdigest()[:CODE_DIGITS]
