"""What LDAP and SQL tables share: the settings for keys and results, and the connections to their servers."""

import contextlib
import re
import time
import weakref
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Sequence
from importlib import import_module
from typing import Any

from router.addresses import fold_text
from smtp_edge.base.monitoring.error_text import describe_error
from smtp_edge.base.runtime.outside_server import OutsideServer
from smtp_edge.base.tables.cf_file import CfFile, MissingChoice, fill, has_placeholder
from smtp_edge.base.tables.file import watch_table
from smtp_edge.base.tables.match_list import MatchList
from smtp_edge.base.tables.servers import SERVER_TIMEOUT_S, Servers
from smtp_edge.base.tables.table import LookupFailed, LookupTable
from smtp_edge.config.files.tables import TableError
from smtp_edge.config.values.extras import advise_extra
from smtp_edge.config.values.table_names import TableName

IDLE_S = 60.0
"""A connection that has been idle for longer is not used again, because a firewall may have forgotten it."""
_SENDABLE = re.compile(r"[^\0\ud800-\udfff]+")
"""Matches a key that a database can have: valid UTF-8 without NUL."""


class Database(ABC):
    """The client of one type of database. Its methods block, for at most `silence_s` without word from the server."""

    silence_s = SERVER_TIMEOUT_S
    keeps_connections = True
    server_names: Sequence[str]
    """The address of each server, without a password."""
    templates: Sequence[str]
    """The parts of the query that may have placeholders."""

    @classmethod
    def open_table(cls: Callable[[CfFile], Database], name: TableName) -> LookupTable:
        """Open the table that a `.cf` file describes. Raises ValueError or OSError."""
        return DatabaseTable(name, cls)

    @staticmethod
    def list_missing_choices(_settings: CfFile, /) -> list[MissingChoice]:
        """Return the settings of TLS that a file has to state. This needs no library. Raises TableError or OSError."""
        return []

    @abstractmethod
    def connect(self, position: int) -> Any:
        """Open a connection to one of the servers."""

    @abstractmethod
    def query(self, connection: Any, key: str) -> list[str]:
        """Return the results for a key that has all the parts which the `templates` need."""

    def disconnect(self, connection: Any) -> None:
        """Close a connection."""
        connection.close()

    def discard(self, connection: Any) -> None:
        """Close a connection that may be broken or None."""
        with contextlib.suppress(Exception):
            self.disconnect(connection)


class _OpenDatabase:
    """One version of a `.cf` file, with the idle connections that were opened with it. Raises TableError."""

    def __init__(self, name: TableName, build: Callable[[CfFile], Database], text: str) -> None:
        settings = CfFile(text)
        self._database = database = build(settings)
        try:
            domains = settings.names("domain")
            self._domains = MatchList(domains, "domains")
        except ValueError as error:
            raise settings.refuse("domain", f"is wrong: {error}") from None
        if any(domain.startswith((".", "*")) for domain in domains):
            settings.warn("domain", "has a pattern, which matches here but not in Postfix")
        is_old = name.type == "ldap" and not settings.text("result_format")
        format_name = "result_filter" if is_old else "result_format"
        self._format = settings.check_template(format_name, settings.required(format_name, "%s"))
        self._results_max = settings.number("expansion_limit", 0)
        if not any(map(has_placeholder, database.templates)):
            query_name = "query_filter" if name.type == "ldap" else "query"
            settings.warn(query_name, "has no placeholder such as %s, so every key gets the same answer")
        self.warning = "; ".join(f"{name.source}: {warning}" for warning in settings.list_warnings())
        if missing := database.list_missing_choices(settings):
            raise TableError(str(missing[0]))
        self.servers = Servers([f"{name} at {server}" for server in database.server_names], self._ask)
        self._idle: list[deque[tuple[Any, float]]] = [deque() for _ in database.server_names]
        # A reload or a change of the file drops this object without notice, and look-ups may still be using it then.
        weakref.finalize(self, _close_idle, database, self._idle)

    async def lookup(self, key: str) -> str | None:
        """Return the results for a key, joined by commas, or None. Raises LookupFailed."""
        local, _, domain = key.rpartition("@")
        if not _SENDABLE.fullmatch(key) or any(fill(text, key, key) is None for text in self._database.templates):
            return None
        if self._domains and not (local and await self._domains.matches(domain)):
            return None
        results = await self.servers.ask(key)
        values = [value for result in results if result and (value := fill(self._format, result, key))]
        if 0 < self._results_max < len(values):
            raise LookupFailed(f"there are more results than the expansion_limit of {self._results_max}")
        return ",".join(values) or None

    async def _ask(self, server: OutsideServer, position: int, key: str) -> list[str]:
        return await server.in_thread(self._query_server, position, key)

    def _query_server(self, position: int, key: str) -> list[str]:
        """Ask on an idle connection, which the server may have closed meanwhile, or on a new one. Raises OSError."""
        with contextlib.suppress(IndexError, ConnectionError):
            while True:
                connection, used_at = self._idle[position].popleft()
                if time.monotonic() - used_at < IDLE_S:
                    return self._query(position, connection, key)
                self._database.discard(connection)
        return self._query(position, None, key)

    def _query(self, position: int, connection: Any, key: str) -> list[str]:
        """Ask on a connection, or with None on a new one, and keep it for the next key if all went well.

        Raises TimeoutError if the server was silent, and ConnectionError for any other failure.
        """
        began = time.monotonic()
        try:
            connection = connection or self._database.connect(position)
            results = self._database.query(connection, key)
        except Exception as error:  # the libraries have no common base class, not even for their time limits
            self._database.discard(connection)
            is_silent = time.monotonic() - began >= self._database.silence_s
            raise (TimeoutError if is_silent else ConnectionError)(describe_error(error)) from None
        if self._database.keeps_connections:
            self._idle[position].append((connection, time.monotonic()))
        else:
            self._database.discard(connection)
        return results


class DatabaseTable(LookupTable):
    """A table that a `.cf` file describes. Raises ValueError or OSError."""

    def __init__(self, name: TableName, build: Callable[[CfFile], Database]) -> None:
        self._file = watch_table(
            self, name.source, str, build=lambda text: _OpenDatabase(name, build, text), is_exact=True
        )
        self._file.find_warning = lambda database: database.warning
        self._file.on_change = self._close_previous
        self._servers = self._file.value.servers

    async def lookup(self, key: str) -> str | None:
        return await (await self._file.current()).lookup(fold_text(key))

    def _close_previous(self) -> None:
        self._servers.close()
        self._servers = self._file.value.servers


def _close_idle(database: Database, idle: list[deque[tuple[Any, float]]]) -> None:
    for connections in idle:
        for connection, _ in connections:
            database.discard(connection)


def import_library(module: str, extra: str) -> Any:
    """Import an optional library. Raises TableError that says how to install it."""
    try:
        return import_module(module)
    except ImportError:
        raise TableError(f"this table needs the library {module}: {advise_extra(extra)}") from None
