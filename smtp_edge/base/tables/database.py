"""What LDAP and SQL tables share: Postfix's `.cf` file, its `%` placeholders, and the threads that run the queries.

    %s  the key      %u  its local part      %d  its domain      %1 to %9  the labels of its domain, from the right

A key that lacks a part which the query needs is not found. In `result_format`, the small letters stand for the parts of
a result, and the capitals and digits for those of the key (ldap_table(5), pgsql_table(5)).
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from typing import Any

from router.addresses import fold_text
from smtp_edge.base.monitoring.error_text import describe_error
from smtp_edge.base.tables.file import watch_table
from smtp_edge.base.tables.match_list import MatchList
from smtp_edge.base.tables.table import LookupFailed, LookupTable
from smtp_edge.config.tables import TableError, split_postfix_lines
from smtp_edge.config.values.table_names import TableName, split_names

THREADS_MAX = 4
"""Most simultaneous queries, and so connections, of one table."""
SERVER_TIMEOUT_S = 4
"""How long one server may be silent. The time limit of a look-up leaves room to try a second server."""
PLACEHOLDER = re.compile(r"%(.?)")


class Database(ABC):
    """The settings of a `.cf` file, with the idle connections that were opened with them. Raises TableError."""

    def __init__(self, settings: Mapping[str, str], servers: list[str]) -> None:
        self.domains = MatchList(split_names(settings.get("domain", "")), "domains")
        self._format = check_template(settings.get("result_format", settings.get("result_filter", "%s")))
        self._results_max = int(settings.get("expansion_limit", "0"))
        self._servers = servers
        self._idle: deque[Any] = deque()

    def find(self, key: str) -> str | None:
        """Return the results for a key, joined by commas, or None. Blocks. Raises LookupFailed."""
        values = [value for result in self._query_any(key) if result and (value := fill(self._format, result, key))]
        if 0 < self._results_max < len(values):
            raise LookupFailed(f"there are more results than the expansion_limit of {self._results_max}")
        return ",".join(values) or None

    def _query_any(self, key: str) -> list[str]:
        """Ask on an idle connection, which the server may have closed meanwhile, and then each server in turn."""
        reason = "no server is configured"
        for server in (None, *self._servers):
            connection = None
            try:
                connection = self._idle.pop() if server is None else self.connect(server)
                results = self.query(connection, key)
            except Exception as error:  # the libraries have no common base class for their errors
                reason = describe_error(error)
                with contextlib.suppress(Exception):
                    self.disconnect(connection)
                if server is not None:  # the next look-up begins with another server
                    self._servers = sorted(self._servers, key=server.__eq__)
            else:
                self.release(connection)
                return results
        raise LookupFailed(reason)

    @abstractmethod
    def connect(self, server: str) -> Any:
        """Open a connection to one of the servers."""

    @abstractmethod
    def query(self, connection: Any, key: str) -> list[str]:
        """Return the results for a key."""

    def release(self, connection: Any) -> None:
        """Keep a connection for the next look-up."""
        self._idle.append(connection)

    def disconnect(self, connection: Any) -> None:
        """Close a connection that has failed."""
        connection.close()


class DatabaseTable(LookupTable):
    """A table that a `.cf` file describes. `build` gets the file's settings. Raises ValueError or OSError."""

    def __init__(self, name: TableName, build: Callable[[Mapping[str, str]], Database]) -> None:
        def parse(text: str) -> Database:
            try:
                return build(_parse_settings(text))
            except ValueError as error:
                raise TableError(str(error)) from None

        self._file = watch_table(self, name.source, parse)
        self._threads = ThreadPoolExecutor(THREADS_MAX, "table")

    async def lookup(self, key: str) -> str | None:
        database, key = await self._file.current(), fold_text(key)
        local, _, domain = key.rpartition("@")
        if not (key and key.isprintable()) or (
            database.domains and not (local and await database.domains.matches(domain))
        ):
            return None
        return await asyncio.wrap_future(self._threads.submit(database.find, key))


def import_library(module: str, extra: str) -> Any:
    """Import an optional library. Raises TableError that says how to install it."""
    try:
        return import_module(module)
    except ImportError:
        raise TableError(f"this table needs the library {module}: pip install 'smtpmesh[{extra}]'") from None


def check_template(template: str) -> str:
    """Return a text with placeholders unchanged. Raises TableError for an unknown placeholder."""
    for found in PLACEHOLDER.finditer(template):
        if not found[1] or found[1] not in "%sudSUD123456789":
            raise TableError(f"{found[0]} is not a placeholder; write %% for a percent sign")
    return template


def fill(template: str, value: str, key: str, quote: Callable[[str], str] = str) -> str | None:
    """Replace the placeholders with the quoted parts of `value` and `key`. Return None if a part is missing."""
    pieces = PLACEHOLDER.split(template)
    for at in range(1, len(pieces), 2):
        letter = pieces[at]
        part = "%" if letter == "%" else _find_part(letter.lower(), value if letter.islower() else key)
        if not part:
            return None
        pieces[at] = part if letter == "%" else quote(part)
    return "".join(pieces)


def _find_part(letter: str, text: str) -> str:
    local, at, domain = text.rpartition("@")
    if letter in "su":
        return local if letter == "u" and at else text
    labels = domain.split(".") if at else []
    if letter == "d":
        return ".".join(labels)
    return labels[-int(letter)] if int(letter) <= len(labels) else ""


def _parse_settings(text: str) -> dict[str, str]:
    settings = {}
    for line in split_postfix_lines(text):
        name, equals, value = line.text.partition("=")
        if not equals:
            raise line.refuse("expected name = value")
        settings[name.strip()] = value.strip()
    return settings
