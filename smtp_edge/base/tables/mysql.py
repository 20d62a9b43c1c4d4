"""`mysql:` tables, through PyMySQL (mysql_table(5))."""

import os
import re
import ssl
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from gossip.limited_file import read_limited
from smtp_edge.base.runtime.tls_context import add_certificate, create_client_context
from smtp_edge.base.tables.cf_file import CfFile, MissingChoice
from smtp_edge.base.tables.database import import_library
from smtp_edge.base.tables.sql import SqlDatabase, parse_host
from smtp_edge.base.tables.table import LookupFailed
from smtp_edge.config.text_files import decode_unchecked
from smtp_edge.config.values.endpoints import is_loopback

OPTION_FILES = ("/etc/my.cnf", "/etc/mysql/my.cnf")
SOCKETS = ("/run/mysqld/mysqld.sock", "/var/lib/mysql/mysql.sock")
"""Where Debian and Red Hat have the socket that `localhost` stands for."""
_OPTIONS = {
    "user": "user", "password": "password", "tls_cert_file": "ssl-cert", "tls_key_file": "ssl-key",
    "tls_CAfile": "ssl-ca", "tls_CApath": "ssl-capath", "tls_ciphers": "ssl-cipher",
}  # fmt: skip
"""The names that settings have in an option file."""
_VERIFY_OPTION = "ssl-verify-server-cert"
_OPTION = re.compile(r"""([\w-]+)(?:\s*=\s*(?:"(.*)"|'(.*)'|(.*?)))?(?:\s+#.*)?""")


class Mysql(SqlDatabase):
    """The client of the MySQL or MariaDB servers that a `.cf` file describes. Raises TableError."""

    def __init__(self, settings: CfFile) -> None:
        super().__init__(settings, "mysql")
        self._library = import_library("pymysql", "mysql")
        self._name = settings.required("dbname")
        self._needs_result = settings.flag("require_result_set", "yes")
        self._options = options = _read_options(settings)
        options |= {option: value for name, option in _OPTIONS.items() if (value := settings.text(name))}
        by_option = options.get(_VERIFY_OPTION, "0").lower() not in ("0", "off", "false")
        self._verifies_name = settings.flag("tls_verify_cert", "yes" if by_option else "no")
        self.server_names = settings.names("hosts") or ["localhost"]
        self._places = [parse_host(host, settings) for host in self.server_names]

    @staticmethod
    def list_missing_choices(settings: CfFile) -> list[MissingChoice]:
        """Demand a word on the certificate of another machine. Any server could ask for the plain password."""
        options = _read_options(settings)
        places = [parse_host(host, settings) for host in settings.names("hosts") or ["localhost"]]
        names = [place.host.lower() for place in places if not place.path]
        hosts = [options.get("host", name) if name == "localhost" else name for name in names]
        if settings.text("tls_verify_cert") or _VERIFY_OPTION in options or all(map(is_loopback, hosts)):
            return []
        return [MissingChoice("tls_verify_cert", "yes", "no")]

    def connect(self, position: int) -> Any:
        """Connect to one of the servers.

        As with MySQL's own client, `localhost` means a Unix socket if there is one.
        """
        place = self._places[position]
        options = self._options
        host = place.host
        socket = str(place.path or "")
        if host.lower() == "localhost":
            host = options.get("host", "localhost")
            if host == "localhost":
                socket = options.get("socket") or next((path for path in SOCKETS if os.path.exists(path)), "")
        return self._library.connect(
            host=host,
            port=place.port or int(options.get("port", 0)),
            unix_socket=socket or None,
            user=options.get("user"),
            password=options.get("password", "").encode(),  # PyMySQL would encode a text as Latin-1
            database=self._name,
            ssl=self._build_tls(),
            autocommit=True,
            use_unicode=False,
            conv=self._library.converters.encoders,  # without decoders, values stay as the server has written them
            connect_timeout=self.silence_s,
            read_timeout=self.silence_s,
            write_timeout=self.silence_s,
        )

    def _build_tls(self) -> ssl.SSLContext | None:
        """Return None unless the settings ask for TLS. If they name authorities, the certificate must come from one."""
        names = ("ca", "capath", "cert", "key", "cipher")
        ca, folder, certificate, key, ciphers = (self._options.get(f"ssl-{name}") or None for name in names)
        verifies = ca or folder or self._verifies_name
        if not (verifies or certificate or ciphers):
            return None
        context = create_client_context(ca, folder=folder)
        context.check_hostname = self._verifies_name
        context.verify_mode = ssl.CERT_REQUIRED if verifies else ssl.CERT_NONE
        if certificate:
            add_certificate(context, certificate, key)
        if ciphers:
            context.set_ciphers(ciphers)
        return context

    def query(self, connection: Any, key: str) -> list[str]:
        """Return the cells of all rows that are not empty.

        Raises LookupFailed for an unexpected number of result sets.
        """
        cursor = connection.cursor()
        cursor.execute(self.statement, self.list_parameters(key))
        results = [cursor.fetchall()] if cursor.description else []
        while cursor.nextset():  # a stored procedure ends with a status
            if cursor.description:
                results.append(cursor.fetchall())
        if len(results) > 1 or (self._needs_result and not results):
            raise LookupFailed(f"the query has returned {len(results)} result sets instead of one")
        rows = results[0] if results else ()
        return [cell.decode() for row in rows for cell in row if cell]


def _read_options(settings: CfFile) -> dict[str, str]:
    """Return the options of `[client]` and of `option_group`. Raises OSError if `option_file` cannot be read."""
    option_file = settings.text("option_file")
    group = settings.text("option_group", "client")
    if option_file:
        paths = [option_file]
    elif group:
        paths = [path for path in OPTION_FILES if os.access(path, os.R_OK)]
    else:
        paths = []
    options = {}
    is_wanted = False
    for line in _read_lines(paths):
        if line.startswith("["):
            is_wanted = line[1:].partition("]")[0] in ("client", "client-server", "client-mariadb", group)
        elif line.startswith("!") and option_file:
            settings.warn("option_file", "includes other files, which are not read")
        elif is_wanted and (option := _OPTION.fullmatch(line)):
            options[option[1].replace("_", "-")] = option[2] or option[3] or option[4] or ""
    return options


def _read_lines(paths: list[str]) -> Iterator[str]:
    for path in paths:
        for line in decode_unchecked(read_limited(Path(path))).split("\n"):
            yield line.strip()
