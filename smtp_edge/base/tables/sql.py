"""`pgsql:`, `mysql:` and `sqlite:` tables, through psycopg, PyMySQL and sqlite3.

Postfix escapes a key and writes it into the query. Here each string of the query that has a placeholder, such as
`'%u@%d'`, becomes a parameter of the statement, so that no key can change the query.
"""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

from smtp_edge.base.tables.database import (
    SERVER_TIMEOUT_S,
    Database,
    DatabaseTable,
    check_template,
    fill,
    import_library,
)
from smtp_edge.base.tables.table import LookupTable
from smtp_edge.config.tables import TableError
from smtp_edge.config.values.endpoints import Endpoint
from smtp_edge.config.values.table_names import TableName, split_names

_TOKEN = re.compile(r"""'(?:[^']|'')*'|"[^"]*"|.""")
_LIBRARIES = {"pgsql": ("psycopg", "postgres"), "mysql": ("pymysql", "mysql")}
"""For each type of server, the library and the extra of this package that installs it."""
_MYSQL_OPTIONS = {
    "option_file": "read_default_file", "option_group": "read_default_group",
    "tls_cert_file": "ssl_cert", "tls_key_file": "ssl_key", "tls_CAfile": "ssl_ca",
}  # fmt: skip
"""The names that PyMySQL has for settings of mysql_table(5)."""


class _SqlDatabase(Database):
    def __init__(self, kind: str, settings: Mapping[str, str]) -> None:
        super().__init__(settings, split_names(settings.get("hosts", "")) or ["localhost"])
        self._kind, self._settings = kind, settings
        self._library: Any = sqlite3 if kind == "sqlite" else import_library(*_LIBRARIES[kind])
        if not settings.get("dbpath" if kind == "sqlite" else "dbname") and "://" not in settings.get("hosts", ""):
            raise TableError(f"{'dbpath' if kind == 'sqlite' else 'dbname'} is missing")
        self._statement = ""
        self._parameters: list[str] = []
        for position, piece in enumerate(_split_query(check_template(_find_query(settings)))):
            if "%" not in piece.replace("%%", ""):
                self._statement += piece.replace("%%", "%") if kind == "sqlite" else piece
            elif position % 2:
                self._statement += "?" if kind == "sqlite" else "%s"
                self._parameters.append(piece[1:-1].replace("''", "'"))
            else:
                raise TableError("a placeholder in the query must be within quotes, as in '%s'")

    def connect(self, server: str) -> Any:
        settings, library = self._settings, self._library
        if self._kind == "sqlite":
            uri = f"{Path(settings['dbpath']).absolute().as_uri()}?mode=ro"
            return library.connect(uri, SERVER_TIMEOUT_S, uri=True, check_same_thread=False)
        options: dict[str, Any] = {"autocommit": True, "connect_timeout": SERVER_TIMEOUT_S}
        options |= {name: settings[name] for name in ("user", "password") if name in settings}
        if self._kind == "mysql":
            place = Endpoint.parse(server.removeprefix("inet:"), default_port=3306)
            options |= {"unix_socket": str(place.path)} if place.path else {"host": place.host, "port": place.port}
            options |= {ours: settings[name] for name, ours in _MYSQL_OPTIONS.items() if settings.get(name)}
            if "ssl_ca" in options:
                verify = settings.get("tls_verify_cert", "yes").lower() == "yes"
                options |= {"ssl_verify_cert": True, "ssl_verify_identity": verify}
            return library.connect(database=settings["dbname"], read_timeout=SERVER_TIMEOUT_S, **options)
        if "://" not in server:
            place = Endpoint.parse(server.removeprefix("inet:"), default_port=5432)
            options |= {"host": str(place.path)} if place.path else {"host": place.host, "port": place.port}
        options |= {"dbname": settings.get("dbname") or None, "tcp_user_timeout": SERVER_TIMEOUT_S * 1000}
        connection = library.connect(server if "://" in server else "", cursor_factory=library.ClientCursor, **options)
        connection.execute(f"SET statement_timeout = '{SERVER_TIMEOUT_S}s'")
        return connection

    def release(self, connection: Any) -> None:
        if self._kind == "sqlite":  # an open connection would go on reading a file that has been replaced
            connection.close()
        else:
            super().release(connection)

    def query(self, connection: Any, key: str) -> list[str]:
        values = [fill(template, key, key) for template in self._parameters]
        if None in values:
            return []
        cursor = connection.cursor()
        cursor.execute(self._statement, values)
        cells = (cell for row in cursor.fetchall() for cell in row if cell is not None)
        return [cell.decode() if isinstance(cell, bytes) else str(cell) for cell in cells]


def open_sql(name: TableName) -> LookupTable:
    """Open the table that a `.cf` file describes. Raises ValueError or OSError."""
    return DatabaseTable(name, partial(_SqlDatabase, name.type))


def _split_query(query: str) -> list[str]:
    """Split a query into pieces, of which every second is a string with its quotes."""
    pieces = [""]
    for token in _TOKEN.findall(query):
        if len(token) > 1 and token[0] in "'\"":
            pieces += [token, ""]
        else:
            pieces[-1] += token
    return pieces


def _find_query(settings: Mapping[str, str]) -> str:
    """Return the query, which files for Postfix before 2.2 give in parts. Raises TableError."""
    if "query" in settings:
        return settings["query"]
    if not {"select_field", "table", "where_field"} <= settings.keys():
        raise TableError("query is missing")
    query = "SELECT {select_field} FROM {table} WHERE {where_field} = '%s' ".format_map(settings)
    return query + settings.get("additional_conditions", "")
