"""What SQL tables share, and the tables `pgsql:` and `sqlite:`, through psycopg and sqlite3.

Postfix escapes a key and writes it into the query. Here each string of the query that has a placeholder, such as
`'%u@%d'`, becomes a parameter of the statement, so that no key can change the query.
"""

import re
import select
import sqlite3
import time
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from smtp_edge.base.runtime.postgres_trust import SSL_MODES, VERIFY_FULL, find_trust, lacks_mode
from smtp_edge.base.tables.cf_file import CfFile, MissingChoice, fill, has_placeholder
from smtp_edge.base.tables.database import Database, import_library
from smtp_edge.base.tables.servers import LAST_TIMEOUT_S
from smtp_edge.base.tables.table import LookupFailed
from smtp_edge.config.values.endpoints import Endpoint

SQLITE_STEPS = 100_000
"""The number of SQLite's instructions between two looks at the clock."""
_STRING = re.compile(r"""('(?:[^']|'')*'|"[^"]*")""")


class SqlDatabase(Database):
    """A database whose `statement` has a parameter for each of the `templates`. Raises TableError."""

    def __init__(self, settings: CfFile, kind: str) -> None:
        self.statement = ""
        templates = []
        query = settings.check_template("query", _read_query(settings, kind))
        for position, piece in enumerate(_STRING.split(query)):  # the quoted strings are at the odd positions
            if not has_placeholder(piece):
                self.statement += piece.replace("%%", "%") if kind == "sqlite" else piece
            elif position % 2 == 0 or (kind == "pgsql" and piece[0] == '"'):  # to PostgreSQL, that is a column's name
                raise settings.refuse("query", "has a placeholder that must be within quotes, as in '%s'")
            elif "\\" in piece and (kind == "mysql" or re.search(r"\b[Ee]$", self.statement)):
                raise settings.refuse("query", "has a backslash and a placeholder in one string; join two with CONCAT")
            else:
                self.statement += "?" if kind == "sqlite" else "%s"
                templates.append(piece[1:-1].replace(piece[0] * 2, piece[0]))
        self.templates = templates

    def list_parameters(self, key: str) -> list[str | None]:
        """Return the parameters of the statement for a key."""
        return [fill(template, key, key) for template in self.templates]


class Sqlite(SqlDatabase):
    """The reader of the SQLite database that a `.cf` file names. Raises TableError."""

    keeps_connections = False  # an open connection would go on reading a file that has been replaced

    def __init__(self, settings: CfFile) -> None:
        super().__init__(settings, "sqlite")
        self.server_names = [settings.required("dbpath")]

    def connect(self, position: int) -> Any:
        uri = f"{Path(self.server_names[position]).absolute().as_uri()}?mode=ro"
        connection = sqlite3.connect(uri, timeout=self.silence_s, uri=True)
        ends = time.monotonic() + LAST_TIMEOUT_S
        connection.set_progress_handler(lambda: time.monotonic() > ends, SQLITE_STEPS)
        return connection

    def query(self, connection: Any, key: str) -> list[str]:
        rows = connection.execute(self.statement, self.list_parameters(key))
        # Postfix takes only the first column of SQLite, and lets SQLite spell its numbers.
        return [connection.execute("SELECT CAST(? AS TEXT)", row[:1]).fetchone()[0] or "" for row in rows]


class Postgresql(SqlDatabase):
    """The client of the PostgreSQL servers that a `.cf` file describes. Raises TableError."""

    def __init__(self, settings: CfFile) -> None:
        super().__init__(settings, "pgsql")
        self._library = import_library("psycopg", "postgres")
        tls = _read_tls(settings)
        self._options = [tls | self._parse_host(host, settings) for host in settings.names("hosts") or ["localhost"]]
        self.server_names = [f"{item.get('host', '')}:{item.get('port', 5432)}" for item in self._options]

    @staticmethod
    def list_missing_choices(settings: CfFile) -> list[MissingChoice]:
        """Demand an `sslmode` for another machine, in the file or in the server's URL."""
        hosts = settings.names("hosts") or ["localhost"]
        if "sslmode" in _read_tls(settings) or not any(lacks_mode(_build_url(host, settings)) for host in hosts):
            return []
        return [MissingChoice("sslmode", VERIFY_FULL, "prefer")]

    def _parse_host(self, host: str, settings: CfFile) -> dict[str, Any]:
        """Return the options of libpq for an item of `hosts`. A URL has its own user and database."""
        user, password, _ = map(settings.text, ("user", "password", "dbname"))
        if "://" not in host:
            place = parse_host(host, settings)
            where = {"host": str(place.path)} if place.path else {"host": place.host, "port": place.port or 5432}
            return where | {"user": user or None, "password": password or None, "dbname": settings.required("dbname")}
        try:
            options: dict[str, Any] = self._library.conninfo.conninfo_to_dict(host)
        except self._library.Error:
            options = {}
        # With an `@` or `/` in the password, libpq would take a part of it for the host, and show that in its errors.
        if not options or "@" in options.get("host", "") + options.get("dbname", ""):
            raise settings.refuse("hosts", "has a wrong URL; write postgresql://, and %25, %2F, %40 for %, /, @")
        return {"password": password or None} | options

    def connect(self, position: int) -> Any:
        options = {"connect_timeout": self.silence_s, **self._options[position], "client_encoding": "UTF8"}
        return self._library.connect(**options | find_trust(options))

    def query(self, connection: Any, key: str) -> list[str]:
        """Use libpq directly, because psycopg waits for a server without a time limit, and converts the values."""
        statement = self._library.ClientCursor(connection).mogrify(self.statement, self.list_parameters(key))
        link = connection.pgconn
        poller = select.poll()
        cells: list[bytes | None] = []
        poller.register(link.socket, select.POLLIN)
        # Without a limit of its own, the server would go on with a query that has been given up.
        link.send_query(f"SET LOCAL statement_timeout = '{self.silence_s}s'; {statement}".encode())
        while True:
            while link.is_busy():
                if not poller.poll(self.silence_s * 1000):
                    raise TimeoutError
                link.consume_input()
            if (result := link.get_result()) is None:
                return [cell.decode() for cell in cells if cell]
            if result.error_message:
                raise LookupFailed(result.error_message.decode(errors="replace").partition("\n")[0])
            cells = [result.get_value(row, column) for row in range(result.ntuples) for column in range(result.nfields)]


def _read_tls(settings: CfFile) -> dict[str, str]:
    """Return libpq's options for TLS that a file sets for all its servers. Postfix ignores them. Raises TableError."""
    options = {"sslmode": settings.choice("sslmode", SSL_MODES, "")} if settings.text("sslmode") else {}
    if root := settings.text("sslrootcert"):
        options["sslrootcert"] = root
    return options


def _build_url(host: str, settings: CfFile) -> str:
    """Return a URL that leads to an item of `hosts`. Raises TableError."""
    if "://" in host:
        return host
    place = parse_host(host, settings)
    return f"postgresql://?{urlencode({'host': place.path or place.host})}"


def parse_host(host: str, settings: CfFile) -> Endpoint:
    """Parse an item of `hosts`. The port is 0 if there is none. Raises TableError."""
    try:
        return Endpoint.parse(f"unix:{host}" if host.startswith("/") else host.removeprefix("inet:"), default_port=0)
    except ValueError:
        raise settings.refuse("hosts", "must have items such as db.example.org:5432 or unix:/path") from None


def _read_query(settings: CfFile, kind: str) -> str:
    """Return the query, which files for Postfix before 2.2 give in parts. Raises TableError."""
    if kind == "pgsql" and not settings.text("query") and (function := settings.text("select_function")):
        return f"SELECT {function}('%s')"
    if settings.text("query") or not settings.text("table"):
        return settings.required("query")
    field, table, column = map(settings.required, ("select_field", "table", "where_field"))
    return f"SELECT {field} FROM {table} WHERE {column} = '%s' {settings.text('additional_conditions')}"
