"""Opens Postfix's tables by their names, and looks up keys in a list of tables.

A look-up has three results: a value, None for "not found", or the exception LookupFailed. A table that cannot answer
never counts as "not found". The module for a type of table is imported only when such a table is configured.
The manual is `docs/tables.md`.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from pkgutil import resolve_name

import structlog

from smtp_edge.base.runtime.watched_files import FileOwner
from smtp_edge.base.tables.file import list_watched
from smtp_edge.base.tables.table import LookupFailed, LookupTable
from smtp_edge.config.values.table_names import TEXT_TYPES, TableName, parse_table_name, split_names, strip_braces

log = structlog.get_logger()

TIMEOUT_S = 10.0
"""The time limit for one look-up in one table, including the wait for a connection or a thread."""
_OPENERS = {
    **dict.fromkeys((*TEXT_TYPES, "inline", "aliases"), "text:open_keys"),
    "unix": "text:AccountTable",
    **dict.fromkeys(("static", "fail"), "text:ConstantTable"),
    "cidr": "cidr:open_cidr",
    **dict.fromkeys(("regexp", "pcre"), "regexp:RegexpTable"),
    "tcp": "sockets:TcpTable",
    "socketmap": "sockets:SocketmapTable",
    "ldap": "ldap:Directory.open_table",
    "pgsql": "sql:Postgresql.open_table",
    "sqlite": "sql:Sqlite.open_table",
    "mysql": "mysql:Mysql.open_table",
}
"""For each type, the module of this package and the function or class in it that opens a `TableName`."""


@dataclass(frozen=True, slots=True)
class Found:
    """The entry that a search with several keys has found."""

    key: str
    value: str


class Tables(FileOwner):
    """A list of Postfix's tables, in which the first table that has a key gives its value.

    `names` is written as in main.cf, or is a list of such texts. Raises ValueError for a bad name or a mistake in a
    table, and OSError for a file that cannot be read. No server is contacted before the first look-up.
    """

    def __init__(self, names: str | Sequence[str] = ()) -> None:
        texts = [names] if isinstance(names, str) else names
        if not isinstance(texts, Sequence) or not all(isinstance(text, str) for text in texts):
            raise ValueError('tables must be a list of names, such as ["hash:/etc/postfix/virtual"]')
        parsed = [parse_table_name(name) for text in texts for name in split_names(text)]
        self._tables = [(name, _open(name)) for name in parsed]
        self.watched_files = list_watched(*(table for _, table in self._tables))

    def __bool__(self) -> bool:
        return bool(self._tables)

    async def lookup(self, key: str) -> str | None:
        """Return the value of a key as `postmap -q` does, or None if no table has it. Raises LookupFailed."""
        entry = await self.find((key,))
        return None if entry is None else entry.value

    async def find(self, keys: Sequence[str]) -> Found | None:
        """Search all tables for the first key, then for the second, and so on. Raises LookupFailed.

        The first key is a whole address or name, and the others are its parts. As in Postfix, tables of the types
        regexp, pcre, cidr, tcp and socketmap are asked only about the first.
        """
        for position, key in enumerate(keys):
            for name, table in self._tables:
                if position == 0 or table.takes_partial_keys:
                    async with _guard(name):
                        value = await table.lookup(key)
                    if value is not None:
                        return Found(key, value)
        return None

    def list_values(self) -> set[str]:
        """Return the values in the tables that are text, for checking a configuration. They may contain `$1`."""
        return {value for _, table in self._tables for value in table.list_values()}

    async def may_have_names(self) -> bool:
        """Return False if the tables have only IP addresses and networks, so that no client's name is needed."""
        return any([await table.may_have_names() for _, table in self._tables])

    async def lookup_each(self, keys: Sequence[str]) -> list[str | None]:
        """Return the value of each key, within one time limit for each table. Raises LookupFailed."""
        values: dict[str, str | None] = dict.fromkeys(keys)
        for name, table in self._tables:
            missing = [key for key, value in values.items() if value is None]
            async with _guard(name):
                values.update(zip(missing, await table.lookup_each(missing), strict=True))
        return [values[key] for key in keys]


class _CombinedTable(LookupTable):
    """A `unionmap:`, which joins the values of all its tables, or a `pipemap:`, in which a value is the next key."""

    def __init__(self, name: TableName) -> None:
        self._is_pipe = name.type == "pipemap"
        self._tables = [_open(parse_table_name(item)) for item in split_names(strip_braces(name.source))]
        if not self._tables:
            raise ValueError(f"{name} names no table")
        self.takes_partial_keys = self._tables[0].takes_partial_keys
        self.watched_files = list_watched(*self._tables)

    async def lookup(self, key: str) -> str | None:
        values: list[str] = []
        for table in self._tables:
            value = await table.lookup(key)
            if self._is_pipe:
                if value is None:
                    return None
                key = value
                values = [value]
            elif value is not None:
                values.append(value)
        return ",".join(values) if values else None


def _open(name: TableName) -> LookupTable:
    if name.type in ("unionmap", "pipemap"):
        return _CombinedTable(name)
    table: LookupTable = resolve_name(f"{__package__}.{_OPENERS[name.type]}")(name)
    return table


@contextlib.asynccontextmanager
async def _guard(name: TableName) -> AsyncIterator[None]:
    """Limit the time of a look-up, and log any failure and raise it as LookupFailed with the table's name."""
    try:
        async with asyncio.timeout(TIMEOUT_S):
            yield
    except (LookupFailed, OSError) as error:  # TimeoutError is an OSError
        reason = str(error) or f"no answer within {TIMEOUT_S:g} s"
        # Event table.lookup_failed: A table gave an error or no answer.
        log.warning("table.lookup_failed", table=str(name), reason=reason)
        raise LookupFailed(f"{name}: {reason}") from error  # the cause leads to the server that is out
