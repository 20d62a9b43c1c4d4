"""Tables whose content is text, in a file or in the table's name: `hash:` and its relatives, `inline:` and `static:`.

A file is read as postmap(1) reads it. Keys ignore case, the first of two equal keys counts, and `#` begins a comment
only at the start of a line. A line that postmap would skip with a warning is skipped with a warning here too, unless
the file has no other lines or the table is written in its name.
"""

import pwd
import re
from collections.abc import Callable
from typing import Protocol

from router.addresses import fold_text
from smtp_edge.base.runtime.outside_server import OutsideServer
from smtp_edge.base.runtime.watched_files import Watched
from smtp_edge.base.tables.file import watch_table
from smtp_edge.base.tables.servers import Servers
from smtp_edge.base.tables.shared import LINES_NAMED_MAX
from smtp_edge.base.tables.table import LookupFailed, LookupTable
from smtp_edge.config.files.tables import Skip, TableError, skip_nothing, split_postfix_lines
from smtp_edge.config.values.table_names import TEXT_TYPES, TableName, split_names, strip_braces

SKIPPED_MAX = 100_000
"""Most lines of a file that are skipped with a warning."""
_ENTRY = re.compile(r'((?:[^\s"\\]|\\.|"(?:[^"\\]|\\.)*")+)\s+(.+)', re.ASCII)
"""Matches a key, which may have blanks within quotes, and its value."""
_ALIAS = re.compile(r'(?:"([^"]*)"|([^\s:"]+))\s*:\s*(.+)')
"""Matches the name, with or without quotes, and the targets of a line of an aliases(5) file."""


class Content(Protocol):
    """The parsed text of a table."""

    has_names: bool
    """False if all keys are IP addresses or networks."""

    def get(self, key: str, /) -> str | None:
        """Return the value of a key, or None."""
        ...

    def list_values(self) -> list[str]:
        """Return the values of all entries."""
        ...


def parse_skipping[C: Content](parse: Callable[[str, Skip], C], text: str) -> tuple[C, list[TableError]]:
    """Parse the text of a file, and return its content with an error for each skipped line. Raises TableError.

    A file in which every line is skipped is refused, and so is one with more than `SKIPPED_MAX` such lines. It probably
    has another format, and an empty table would refuse or permit everything.
    """
    skipped: list[TableError] = []

    def skip(error: TableError) -> None:
        if len(skipped) == SKIPPED_MAX:
            raise TableError(f"more than {SKIPPED_MAX} lines are wrong; the first is {skipped[0]}")
        skipped.append(error)

    content = parse(text, skip)
    if skipped and not content.list_values():
        raise skipped[0]
    return content, skipped


def _parse_file[C: Content](text: str, parse: Callable[[str, str, Skip], C], form: str) -> tuple[C, str]:
    """Return the content of a file, and a description of the lines that are skipped, if any. Raises TableError."""
    content, skipped = parse_skipping(lambda text, skip: parse(text, form, skip), text)
    count = "1 line is" if len(skipped) == 1 else f"{len(skipped)} lines are"
    return content, f"{count} skipped: {'; '.join(map(str, skipped[:LINES_NAMED_MAX]))}" if skipped else ""


class TextTable[C: Content](LookupTable):
    """A table that `parse` builds from a file, or from the `{ {line}, {line} }` in its name, and from its type."""

    def __init__(self, name: TableName, parse: Callable[[str, str, Skip], C], *, takes_partial_keys: bool) -> None:
        self.takes_partial_keys = takes_partial_keys
        self._source: C | Watched[C]
        self._skipped = ""
        form = "hash" if name.type in TEXT_TYPES else name.type
        if name.source.startswith("{"):
            try:
                text = "\n".join(map(strip_braces, split_names(strip_braces(name.source))))
                self._source = parse(text, form, skip_nothing)
            except TableError as error:
                raise TableError(f"{name}: {error}") from None
        else:
            is_exact = name.type in ("regexp", "pcre")
            self._source = watch_table(self, name.source, _parse_file, parse, form, build=self._take, is_exact=is_exact)
            self._source.find_warning = lambda _: self._skipped and f"{name.source}: {self._skipped}"

    def _take(self, parsed: tuple[C, str]) -> C:
        content, self._skipped = parsed
        return content

    async def current(self) -> C:
        """Return the table's content, after reading the file again if it has changed."""
        return await self._source.current() if isinstance(self._source, Watched) else self._source

    async def lookup(self, key: str) -> str | None:
        return (await self.current()).get(key)

    def list_values(self) -> list[str]:
        return (self._source.value if isinstance(self._source, Watched) else self._source).list_values()

    async def may_have_names(self) -> bool:
        return (await self.current()).has_names


class Keys:
    """The keys and values in a table of the type `form`. A line that lacks a value is passed to `skip`."""

    def __init__(self, text: str, form: str, skip: Skip = skip_nothing) -> None:
        self._values: dict[str, str] = {}
        for line in split_postfix_lines(text, skip):
            if form == "aliases":
                if alias := _ALIAS.fullmatch(line.text):
                    self._values.setdefault(fold_text(alias[1] or alias[2] or ""), alias[3])
                else:
                    skip(line.refuse("expected `name: target, target`"))
            elif form == "inline":
                key, equals, value = line.text.partition("=")
                if not equals:
                    raise line.refuse("expected key=value")
                self._values[fold_text(key.strip())] = value.strip()
            elif entry := _ENTRY.fullmatch(line.text):
                self._values.setdefault(fold_text(entry[1]), entry[2])
            else:
                skip(line.refuse("expected a key, a blank and a value, such as: example.org OK"))
        self.has_names = not all(":" in key or key.replace(".", "").isdigit() for key in self._values)

    def get(self, key: str) -> str | None:
        """Return the value of a key in any case, or None."""
        return self._values.get(fold_text(key))

    def list_values(self) -> list[str]:
        return list(self._values.values())


def open_keys(name: TableName) -> LookupTable:
    """Open a table of keys and values. Raises ValueError or OSError."""
    if (name.type == "inline") != name.source.startswith("{"):
        raise TableError(f"{name}: write inline:{{key=value, ...}} or hash:/path")
    try:
        return TextTable(name, Keys, takes_partial_keys=True)
    except FileNotFoundError:
        raise TableError(f"{name}: there is no such file; the text is needed, not the index made by postmap") from None


class ConstantTable(LookupTable):
    """A `static:` table, which has one value for all keys, or a `fail:` table, in which every look-up fails."""

    def __init__(self, name: TableName) -> None:
        self._value = strip_braces(name.source) if name.type == "static" else None

    async def lookup(self, key: str) -> str:
        if self._value is None:
            raise LookupFailed("a table of this type always fails")
        return self._value


class AccountTable(LookupTable):
    """The table `unix:passwd.byname`, whose keys are the accounts of this machine. Raises TableError."""

    def __init__(self, name: TableName) -> None:
        if name.source != "passwd.byname":
            raise TableError(f"{name} is not supported; the only table of this type is unix:passwd.byname")
        self._servers = Servers([str(name)], self._ask)  # the accounts may be in a directory

    async def lookup(self, key: str) -> str | None:
        return await self._servers.ask(key)

    async def _ask(self, server: OutsideServer, _position: int, key: str) -> str | None:
        try:
            return ":".join(map(str, await server.in_thread(pwd.getpwnam, key.lower())))
        except KeyError, ValueError:
            return None
