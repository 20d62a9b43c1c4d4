"""Finds the lookup tables and lists that parameters name, and says how the node can refer to each of them.

The node reads Postfix's files where they are, so that whatever updates them keeps working. The import reads them too,
to learn the next hops and actions that they contain, and to find out early if the node would refuse one.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import PurePath

from smtp_edge.base.tables.cf_file import CfFile
from smtp_edge.base.tables.cidr import CidrRules
from smtp_edge.base.tables.database import Database
from smtp_edge.base.tables.ldap import Directory
from smtp_edge.base.tables.match_list import COMMENT
from smtp_edge.base.tables.mysql import Mysql
from smtp_edge.base.tables.regexp import RegexpRules
from smtp_edge.base.tables.rules import split_negation
from smtp_edge.base.tables.sql import Postgresql
from smtp_edge.base.tables.text import Content, Keys, parse_skipping
from smtp_edge.config.files.named_files import DATABASE_TYPES
from smtp_edge.config.files.tables import Skip, TableError, skip_nothing
from smtp_edge.config.values.table_names import (
    NESTING_MAX,
    TEXT_TYPES,
    TableName,
    is_table_name,
    parse_table_name,
    strip_braces,
)
from smtp_edge.tools.postfix_import.draft import Draft
from smtp_edge.tools.postfix_import.reading.parameters import Parameters
from smtp_edge.tools.postfix_import.reading.syntax import PostfixError, join_lines, parse_table, split_list

PATTERN_TYPES = ("regexp", "pcre", "cidr")
CLIENTS: dict[str, type[Database]] = {"ldap": Directory, "mysql": Mysql, "pgsql": Postgresql}
"""The types of tables whose servers may be on other machines."""
FAILING = "fail:not-imported"
"""The stand-in for a table that cannot be used. Every lookup in it fails, which defers the mail."""
_REGEXP_RULE = re.compile(r"((?:!*\s*([^\w\s])(?:\\.|(?!\2)[^\\])*\2[A-Za-z]*){1,2})\s+(.*)", re.DOTALL)
_CONDITION = re.compile(r"(if|endif)\b", re.IGNORECASE)


class Unusable(Exception):
    """The node cannot use a table or list. The message says why."""


@dataclass(frozen=True, slots=True)
class Table:
    """A lookup table of Postfix, as far as its content can be known without asking a server."""

    name: str
    """The name for node.toml, with the paths of this machine."""
    kind: str
    entries: Mapping[str, str] | None = None
    """The keys or patterns with their values. None if the table is a database or a server."""
    get: Callable[[str], str | None] = field(default=lambda _key: None)
    """Look up a key, as `postmap -q` does. Nothing is found in a table without `entries`."""

    @property
    def is_plain(self) -> bool:
        """True if `entries` has all keys of the table, and these are not patterns."""
        return self.kind in (*TEXT_TYPES, "inline")


def negate_if(negated: bool, item: str) -> str:
    """Return an item of a list, with a `!` in front if it is negated."""
    return f"!{item}" if negated else item


def find_value(tables: Sequence[Table], *keys: str) -> str | None:
    """Return the value of the first key that one of the tables has."""
    return next((value for key in keys for table in tables if (value := table.get(key)) is not None), None)


class TableFinder:
    """Opens the tables that one parameter names. Findings about them are recorded under that parameter."""

    def __init__(self, parameters: Parameters, parameter: str, draft: Draft | None) -> None:
        """Without `draft`, the tables are only read, and no file is planned for the node's folder."""
        self._parameters = parameters
        self._parameter = parameter
        self._draft = draft
        self._machine = parameters.machine

    def open_all(self) -> list[Table]:
        """Open each table in the parameter's value. Raises Unusable."""
        return [self.open(word) for word in self._parameters.words(self._parameter)]

    def open(self, text: str, depth: int = 0) -> Table:
        """Open one table. Raises Unusable."""
        if not is_table_name(text) or depth > NESTING_MAX:
            raise Unusable("it has an item that is not the name of a table")
        try:
            return self._open(parse_table_name(text), depth)
        except ValueError as error:
            raise Unusable(str(error)) from None

    def name_all(self, effect: str) -> list[str]:
        """Return the names for all tables in the parameter's value, as `name_one` does for one."""
        return [self.name_one(word, effect) for word in self._parameters.words(self._parameter)]

    def name_one(self, text: str, effect: str) -> str:
        """Return the name for a table. If it is unusable, report that with its `effect` and return `FAILING`."""
        try:
            return self.open(text).name
        except Unusable as error:
            self._parameters.miss(self._parameter, f"{error}, so {effect}")
            return FAILING

    def open_aliases(self, text: str) -> Table:
        """Open one table of `alias_maps`, whose text has the form of aliases(5). Raises Unusable."""
        kind, _, source = text.removeprefix("proxy:").partition(":")
        if kind in PATTERN_TYPES:
            raise Unusable("patterns in local aliases are not supported")
        if kind not in TEXT_TYPES or kind == "texthash":
            return self.open(text)
        keys, lines = self._parse_file(source, lambda text, skip: Keys(text, "aliases", skip))
        entries = {}
        for _, line in lines:
            alias, _, targets = line.partition(":")
            entries[alias] = targets
        return Table(f"aliases:{self._machine.locate(source)}", "aliases", entries, keys.get)

    def read_list(self, words: Sequence[str], depth: int = 0) -> Iterator[str]:
        """Yield the items of a list such as `mynetworks`, with those of each /file in its place. Raises Unusable."""
        if depth > NESTING_MAX:
            raise Unusable("its files name each other in a circle")
        for word in words:
            negated, item = split_negation(word)
            if not item.startswith("/"):
                yield negate_if(negated, item)
                continue
            try:
                text = COMMENT.sub("", self._machine.read(item))
            except PostfixError as error:
                raise Unusable(str(error)) from None
            yield from self.read_list([negate_if(negated, inner) for inner in split_list(text)], depth + 1)

    def _open(self, name: TableName, depth: int) -> Table:
        """Open a table in the way that its type needs. `depth` counts the tables that enclose it. Raises Unusable."""
        kind = name.type
        source = name.source
        written = f"{kind}:{source}"
        if source.startswith("{") and not source.endswith("}"):
            raise Unusable(f"its {kind}: table has a `{{` that is not closed")
        if kind in TEXT_TYPES:
            return self._open_plain(name)
        if kind in PATTERN_TYPES:
            return self._open_patterns(name)
        if kind == "inline":
            pairs = (strip_braces(item).partition("=") for item in split_list(strip_braces(source)))
            return _build_plain(written, kind, {key.strip().lower(): value.strip() for key, _, value in pairs})
        if kind == "static":
            return Table(written, kind, {"*": strip_braces(source)}, lambda _key: strip_braces(source))
        if kind in ("unionmap", "pipemap"):
            inner = [self.open(item, depth + 1).name for item in split_list(strip_braces(source))]
            return Table(f"{kind}:{{{', '.join(inner)}}}", kind)
        if kind in DATABASE_TYPES:
            if not source.startswith(("/", ".")):
                raise Unusable(f"the settings of its {kind}: table are in main.cf; move them to a file")
            return self._open_database(name)
        if kind == "socketmap" and source.startswith("unix:"):
            return Table(f"socketmap:unix:{self._parameters.resolve_socket(source.removeprefix('unix:'))}", kind)
        return Table(written, kind)

    def _open_database(self, name: TableName) -> Table:
        """Name the `.cf` file of a database, or a copy that states what Postfix's defaults for TLS have meant."""
        text = self._machine.read(name.source)
        missing = []
        with suppress(TableError, OSError):  # `check-config` names the mistake
            missing = CLIENTS.get(name.type, Database).list_missing_choices(CfFile(text))
        if not missing or self._draft is None:
            return Table(f"{name.type}:{self._machine.locate(name.source)}", name.type)
        lines = [f"{choice.name} = {choice.as_in_postfix}" for choice in missing]
        file = self._draft.add_file(PurePath(name.source).name, "\n".join([text.rstrip("\n"), *lines, ""]))
        how = f"the node reads {file}, a copy of {name.source} with {' and '.join(lines)}"
        self._parameters.take(self._parameter, how)
        return Table(f"{name.type}:{self._draft.folder / file}", name.type)

    def _open_plain(self, name: TableName) -> Table:
        """Open a table of keys and values from its text. If only the index exists, its entries are copied."""
        path = self._machine.locate(name.source)
        if path is None:
            dumped = self._machine.dump(str(name))
            if dumped is not None:
                return self._copy(name, parse_table(dumped))
        _, lines = self._parse_file(name.source, lambda text, skip: Keys(text, name.type, skip))
        if self._machine.is_stale(name.source):
            self._parameters.miss(self._parameter, f"the node reads {path}, which was edited after postmap indexed it")
        return _build_plain(f"{name.type}:{path}", name.type, parse_table("\n".join(line for _, line in lines)))

    def _parse_file[C: Content](self, path: str, parse: Callable[[str, Skip], C]) -> tuple[C, list[tuple[int, str]]]:
        """Parse a file as the node will. Return its content and the lines that are not skipped. Raises Unusable."""
        try:
            text = self._machine.read(path)
            content, skipped = parse_skipping(parse, text)
        except PostfixError as error:
            raise Unusable(str(error)) from None
        except TableError as error:
            raise Unusable(f"{path}: {error}") from None
        numbers = {error.line_number for error in skipped}
        return content, [(number, line) for number, line in join_lines(text) if number not in numbers]

    def _copy(self, name: TableName, entries: Mapping[str, str]) -> Table:
        """Plan a file with the entries of a table that has an index, but no text that the node could read."""
        if self._draft is None:
            return _build_plain("", name.type, entries)
        text = "".join(f"{key} {value}\n" for key, value in entries.items())
        file = self._draft.add_file(f"{PurePath(name.source).name}.table", text)
        self._parameters.take(self._parameter, f"the entries of {name.source} were copied to {file}")
        return _build_plain(f"texthash:{self._draft.folder / file}", name.type, entries)

    def _open_patterns(self, name: TableName) -> Table:
        """Open a `regexp:`, `pcre:` or `cidr:` table, whose rules are in a file or between braces in its name."""

        def parse(text: str, skip: Skip) -> CidrRules | RegexpRules:
            return CidrRules(text, skip) if name.type == "cidr" else RegexpRules(text, name.type, skip)

        if name.source.startswith("{"):
            source = name.source
            text = "\n".join(map(strip_braces, split_list(strip_braces(name.source))))
            try:
                rules = parse(text, skip_nothing)
            except TableError as error:
                raise Unusable(f"{name}: {error}") from None
            lines = list(join_lines(text))
        else:
            source = self._machine.locate(name.source) or ""
            rules, lines = self._parse_file(name.source, parse)
        entries = {}
        for number, line in lines:
            if _CONDITION.match(line):
                continue
            pattern, value = _split_rule(name.type, line)
            if pattern in entries:  # it can occur again under another condition, and both results count
                pattern = f"{pattern} {number}"
            entries[pattern] = value
        return Table(f"{name.type}:{source}", name.type, entries, rules.get)


def _split_rule(kind: str, line: str) -> tuple[str, str]:
    """Split a line of a table of patterns into its pattern and its result, which may be empty."""
    rule = None if kind == "cidr" else _REGEXP_RULE.fullmatch(line)
    if rule is not None:
        return rule[1], rule[3]
    pattern, *rest = line.split(maxsplit=1)
    return pattern, "".join(rest)


def _build_plain(name: str, kind: str, entries: Mapping[str, str]) -> Table:
    return Table(name, kind, entries, lambda key: entries.get(key.lower()))
