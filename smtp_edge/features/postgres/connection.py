"""Runs the queue's SQL, which is written for SQLite, on PostgreSQL, and interprets PostgreSQL's errors.

Both stores share all statements. They differ in placeholders, in LIKE, which ignores case in SQLite only, and in the
types of columns (`build_schema`).
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import socket
import threading
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any, TypeAlias

import psycopg
from psycopg import conninfo, errors, sql

from smtp_edge.base.monitoring.error_text import describe_error
from smtp_edge.base.storage.errors import StoreAway, StoreError, StoreFault, StoreFaultKind, StoreFull, StoreInUse
from smtp_edge.config.text_files import TextFileError, read_password
from smtp_edge.core.queue.sql.connection import Result
from smtp_edge.core.queue.sql.rows import BODY_TABLE, SCHEMA

DEFAULTS = {
    "connect_timeout": "5",
    "keepalives_idle": "5",
    "keepalives_interval": "2",
    "keepalives_count": "3",
    "tcp_user_timeout": "10000",
    "target_session_attrs": "read-write",
}
"""Connection parameters unless the URL sets them. A server that has vanished is noticed after some ten seconds, and of
several hosts the primary is found."""
SESSION = "SET tcp_keepalives_idle = 5; SET tcp_keepalives_interval = 2; SET tcp_keepalives_count = 3"
"""Settings that let the server notice within about ten seconds that this process has vanished, and free its locks."""
AWAY = frozenset({"57P01", "57P02", "57P03", "57P05", "53300", "25006"})
"""SQLSTATE of a server that shuts down, crashes, starts, has no free connection, or has become a standby."""
LOGIN_REFUSED = re.compile(r"password|authentication|pg_hba")
"""Matches the text of a connection error that means a refused login, for which libpq gives no SQLSTATE.

A refusal in another language does not match, and is logged and retried like an unreachable server.
"""
DAMAGED = frozenset({"XX001", "XX002"})
Connection: TypeAlias = "psycopg.Connection[tuple[Any, ...]]"


class PostgresConnection:
    """Executes SQL with `?` or `:name` as placeholders. Without a transaction each statement is committed at once."""

    def __init__(self, raw: Connection) -> None:
        self.raw = raw

    def execute(self, statement: str, values: Sequence[Any] | Mapping[str, Any] = (), /) -> Result:
        result: Result = self.raw.execute(translate_sql(statement, named=isinstance(values, Mapping)), values or None)
        return result

    def executemany(self, statement: str, rows: Iterable[Sequence[Any]], /) -> None:
        """Insert all rows with one statement; other statements run once for each row."""
        rows = list(rows)
        into, found, values = statement.partition(" VALUES ")
        if found and rows:
            together = f"{into} VALUES {', '.join([values] * len(rows))}"
            self.execute(together, [value for row in rows for value in row])
            return
        for row in rows:
            self.execute(statement, row)

    def close(self) -> None:
        self.raw.close()

    def hang_up(self) -> None:
        """Shut the socket down, so that a thread that waits for the server gets an error."""
        with contextlib.suppress(psycopg.Error, OSError), socket.socket(fileno=os.dup(self.raw.fileno())) as line:
            line.shutdown(socket.SHUT_RDWR)


class Connector:
    """Opens the connections of a store, and can abort all of them when the process has to end."""

    def __init__(self, connect: Callable[[], PostgresConnection]) -> None:
        self._connect = connect
        self._lock = threading.Lock()
        self._opened: weakref.WeakSet[PostgresConnection] = weakref.WeakSet()
        self._given_up = False

    def __call__(self) -> PostgresConnection:
        """Open a connection. Raises psycopg.Error, OSError or StoreError."""
        if not self._given_up:
            connection = self._connect()
            with self._lock:
                if not self._given_up:
                    self._opened.add(connection)
                    return connection
            connection.close()
        raise StoreError("the queue's database did not answer before the end of the process")

    def give_up(self) -> None:
        """End all connections, and open no more."""
        with self._lock:
            self._given_up = True
            for connection in self._opened:
                connection.hang_up()


def connect(url: str, password_file: Path | None, schema: str, *, password: str = "") -> PostgresConnection:
    """Connect to the primary server and select the tables in `schema`. Raises psycopg.Error or OSError.

    `password_file` is read unless its content is given as `password`.
    """
    settings: dict[str, Any] = {**DEFAULTS, "application_name": f"smtpmesh {schema}", **conninfo.conninfo_to_dict(url)}
    if password_file is not None:
        try:
            settings["password"] = password or read_password(password_file)
        except TextFileError as error:
            raise psycopg.ProgrammingError(f"{password_file} {error}") from None
    settings["client_encoding"] = "utf8"  # the queue's text is UTF-8, whatever the URL asks for
    raw: Connection = psycopg.connect(**settings, autocommit=True, cursor_factory=psycopg.ClientCursor)
    raw.execute(SESSION)
    raw.execute(sql.SQL("SET search_path = {}, _smtpmesh").format(sql.Identifier(schema)))
    return PostgresConnection(raw)


def find_url_fault(url: str) -> str:
    """Return the reason why libpq cannot parse a database URL, or an empty string if it can."""
    try:
        conninfo.conninfo_to_dict(url)
    except psycopg.Error as error:
        return str(error).strip().replace(url, "...")
    return ""


def quote(schema: str) -> str:
    """Quote the name of a schema for use in a statement."""
    return '"' + schema.replace('"', '""') + '"'


def find_lock_key(name: str) -> int:
    """Return the key of the advisory lock that a relay holds on its queue for as long as it is connected."""
    return int.from_bytes(hashlib.sha256(f"smtpmesh {name}".encode()).digest()[:8], signed=True)


def find_sessions(connection: PostgresConnection, name: str) -> list[int]:
    """Return the ids of the server processes that hold the lock of a relay's queue."""
    rows = connection.execute(
        "SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND objsubid = 1 AND granted"
        " AND database = (SELECT oid FROM pg_database WHERE datname = current_database())"
        " AND (CAST(classid AS bigint) << 32) + CAST(objid AS bigint) = ?",
        (find_lock_key(name),),
    )
    return [row[0] for row in rows]


@lru_cache(maxsize=1024)
def translate_sql(statement: str, *, named: bool) -> str:
    """Replace SQLite's placeholders, LIKE and `instr` in a statement with their PostgreSQL equivalents.

    With the collation "C", ILIKE ignores the case of ASCII letters only, as SQLite does, and is much faster.
    """
    statement = statement.replace(" LIKE ", ' COLLATE "C" ILIKE ').replace("instr(", "strpos(")
    return re.sub(r":([a-z_]+)", r"%(\1)s", statement) if named else statement.replace("?", "%s")


def build_schema() -> str:
    """Build the statements that create one relay's tables in PostgreSQL. The table `body` is shared by all relays."""
    schema = SCHEMA.replace(BODY_TABLE, "")
    schema = re.sub(r"\b(queue_id|class_id|state) TEXT", r'\1 TEXT COLLATE "C"', schema)
    for old, new in (
        (" WITHOUT ROWID", ""),
        ("INTEGER", "BIGINT"),
        ("delay_notified BIGINT", "delay_notified BOOLEAN"),
        ("detail TEXT NOT NULL", "detail TEXT NOT NULL, rowid BIGINT GENERATED ALWAYS AS IDENTITY"),
    ):
        schema = schema.replace(old, new)
    return schema


def is_away(error: BaseException) -> bool:
    """Return True if an error means that the server is unreachable or read-only, so that a retry may succeed."""
    if isinstance(error, (psycopg.InterfaceError, StoreInUse)):  # an old connection of ours may still have the lock
        return True
    if not isinstance(error, psycopg.Error):
        return False
    state = error.sqlstate
    return state in AWAY or (isinstance(error, psycopg.OperationalError) and (state is None or state.startswith("08")))


def translate(error: Exception) -> StoreError:
    """Convert an exception from a change or a query to a StoreError."""
    if isinstance(error, StoreError):
        return error
    text = str(error).strip().partition("\n")[0]
    if isinstance(error, errors.DiskFull):
        return StoreFull(f"the queue's database: {text}")
    if isinstance(error, psycopg.Error) and error.sqlstate in DAMAGED:
        return StoreFault(StoreFaultKind.DAMAGED, f"the queue's database is damaged: {text}").error
    if is_away(error):
        away = StoreError if LOGIN_REFUSED.search(str(error)) else StoreAway
        return away(f"the queue's database cannot be reached: {text}")
    kind = "the queue's database" if isinstance(error, psycopg.Error) else "the queue could not be changed"
    return StoreError(f"{kind}: {text if isinstance(error, psycopg.Error) else describe_error(error)}")
