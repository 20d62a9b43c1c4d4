"""Runs the queue's SQL, which is written for SQLite, on PostgreSQL, and interprets PostgreSQL's errors.

Both stores share all statements. They differ in placeholders, in LIKE, which ignores case in SQLite only, and in the
types of columns (tables.py).
"""

import contextlib
import hashlib
import re
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Any

import psycopg
from psycopg import conninfo, errors

from smtp_edge.base.monitoring.error_text import describe_error
from smtp_edge.base.runtime.postgres_trust import NEEDS_MODE, find_trust, lacks_mode
from smtp_edge.base.storage.errors import StoreAway, StoreError, StoreFault, StoreFaultKind, StoreFull
from smtp_edge.config.text_files import TextFileError, read_password
from smtp_edge.core.queue.sql.schema.connection import Result
from smtp_edge.features.postgres.deadline import SILENT_S, CallDeadline, TimedConnection
from smtp_edge.features.postgres.tables import SHARED, quote

DEFAULTS = {
    "connect_timeout": "5",
    "keepalives_idle": "5",
    "keepalives_interval": "2",
    "keepalives_count": "3",
    "tcp_user_timeout": "10000",
}
"""Connection parameters unless the URL sets them. A server that has vanished is noticed after some ten seconds."""
SESSION = (
    "SET tcp_keepalives_idle = 5; SET tcp_keepalives_interval = 2; SET tcp_keepalives_count = 3;"
    " SET synchronous_commit = on; SET client_min_messages = warning;"
    " SET default_transaction_isolation = 'read committed'; SET statement_timeout = 0; SET lock_timeout = 0;"
    " SET idle_in_transaction_session_timeout = 0"
)
"""Settings of each session, which no default of the server, the database or the role can weaken.

The server notices within about ten seconds that this process has vanished, and frees its locks. A commit waits for the
disk and for the synchronous standbys, and the warning that this wait was cancelled reaches the writer.
"""
AWAY = frozenset({"57P01", "57P02", "57P03", "57P05", "25P03", "53300", "25006"})
"""SQLSTATE of a server that shuts down, crashes, starts, ends an idle session, is full, or has become a standby."""
LOGIN_REFUSED = re.compile(r"password|authentication|pg_hba")
"""Matches the text of a connection error that means a refused login, for which libpq gives no SQLSTATE.

A refusal in another language does not match, and is logged and retried like an unreachable server.
"""
DAMAGED = frozenset({"XX001", "XX002"})
HOLDERS = """SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND objsubid = 1 AND granted
 AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
 AND (CAST(classid AS bigint) << 32) + CAST(objid AS bigint) = ?"""
"""SQL that lists the server processes which hold the advisory lock with a given key."""
type Parameters = Mapping[str, Any]


class PostgresConnection:
    """Executes SQL with `?` or `:name` as placeholders. Without a transaction each statement is committed at once."""

    def __init__(self, parameters: Parameters, silent_s: float | None = None) -> None:
        """Connect to a server, whose answers may take `silent_s`, or else `SILENT_S`. Raises psycopg.Error."""
        self.raw = TimedConnection.connect(**parameters, autocommit=True, cursor_factory=psycopg.ClientCursor)
        self.raw.patience = CallDeadline(silent_s or SILENT_S)

    @cached_property
    def pid(self) -> int:
        """The id of the server process that first answered on this connection."""
        return self.read_pid()

    def read_pid(self) -> int:
        """Return the id of the server process, which a pooler in transaction mode can change at any time."""
        return int(self.execute("SELECT pg_backend_pid()").fetchone()[0])

    def demand_writable(self) -> None:
        """Raise psycopg.OperationalError if the server is a standby, or otherwise read-only.

        libpq would judge that by the server's greeting, which PgBouncer goes on repeating after a promotion.
        """
        if self.execute("SHOW transaction_read_only").fetchone()[0] == "on":
            raise psycopg.OperationalError("session is read-only")

    def begin_session(self, schema: str) -> None:
        """Apply `SESSION`, and select the tables in `schema`."""
        self.raw.execute(f"{SESSION}; SET search_path = {quote(schema)}, {SHARED}")

    def limit_idleness(self, limit_s: float) -> None:
        """Have the server end this session if it is not used for so long. Before version 14, only in a transaction."""
        names = ["idle_session_timeout", "idle_in_transaction_session_timeout"]
        statement = "SELECT set_config(name, ?, false) FROM pg_settings WHERE name = ANY(?)"
        self.execute(statement, (f"{limit_s * 1000:.0f}", names))

    def demand_session(self, schema: str) -> None:
        """Raise psycopg.OperationalError if the session is no longer the one that `begin_session` has set up.

        A pooler that has been in another mode for a moment leaves its clients with other sessions for good.
        """
        if self.execute("SELECT current_schema()").fetchone()[0] != schema:
            raise psycopg.OperationalError("the session has lost its settings")

    def execute(self, statement: str, values: Sequence[Any] | Mapping[str, Any] = (), /) -> Result:
        result: Result = self.raw.execute(translate_sql(statement, named=isinstance(values, Mapping)), values or None)
        return result

    def executemany(self, statement: str, rows: Iterable[Sequence[Any]], /) -> None:
        for row in rows:
            self.execute(statement, row)

    def close(self) -> None:
        self.raw.close()

    def hang_up(self) -> None:
        """Make a thread that waits for the server get an error."""
        self.raw.hang_up()


def build_parameters(url: str, password_file: Path | None, schema: str, *, password: str = "") -> dict[str, Any]:
    """Return the parameters of a connection for the queue `schema`. Raises psycopg.Error or OSError.

    `password_file` is read unless its content is given as `password`.
    """
    if lacks_mode(url):  # commands that read the queue of a stopped node do not check its configuration
        raise psycopg.ProgrammingError(f"queue.store {NEEDS_MODE}")
    settings: dict[str, Any] = {**DEFAULTS, "application_name": f"smtpmesh {schema}", **conninfo.conninfo_to_dict(url)}
    if password_file is not None:
        try:
            settings["password"] = password or read_password(password_file)
        except TextFileError as error:
            raise psycopg.ProgrammingError(f"{password_file} {error}") from None
    settings["client_encoding"] = "utf8"  # the queue's text is UTF-8, whatever the URL asks for
    settings["target_session_attrs"] = "any"  # see `demand_writable`
    return settings | find_trust(settings)


def list_attempts(parameters: Parameters) -> list[Parameters]:
    """Return the parameters for each address of each host. Raises psycopg.Error.

    psycopg does not document its function for that. Without it, there is no safe way to choose among several servers.
    """
    if not hasattr(conninfo, "conninfo_attempts"):
        raise psycopg.NotSupportedError(
            f"psycopg {psycopg.__version__} lacks conninfo_attempts; install the version in requirements-extras.lock"
        )
    return list(conninfo.conninfo_attempts(parameters))


def connect(url: str, password_file: Path | None, schema: str) -> PostgresConnection:
    """Connect to the first writable server, to read the tables in `schema`. Raises psycopg.Error or OSError."""
    *others, last = list_attempts(build_parameters(url, password_file, schema))
    for parameters in others:
        with contextlib.suppress(psycopg.OperationalError):
            return _connect_writable(parameters, schema)
    return _connect_writable(last, schema)


def _connect_writable(parameters: Parameters, schema: str) -> PostgresConnection:
    with contextlib.ExitStack() as undo:
        connection = undo.enter_context(contextlib.closing(PostgresConnection(parameters)))
        connection.demand_writable()
        connection.begin_session(schema)
        undo.pop_all()
    return connection


def find_url_fault(url: str) -> str:
    """Return the reason why a database URL cannot be used, or an empty string if it can."""
    try:
        conninfo.conninfo_to_dict(url)
    except psycopg.Error as error:
        return str(error).strip().replace(url, "...")
    return NEEDS_MODE if lacks_mode(url) else ""


def find_user(url: str) -> str:
    """Return the user that a valid database URL names, or an empty string."""
    return str(conninfo.conninfo_to_dict(url).get("user") or "")


def compute_lock_key(name: str) -> int:
    """Return the key of the advisory lock that a node holds on its queue for as long as it is connected."""
    return int.from_bytes(hashlib.sha256(f"smtpmesh {name}".encode()).digest()[:8], signed=True)


def find_sessions(connection: PostgresConnection, name: str) -> list[int]:
    """Return the ids of the server processes that hold the lock of a node's queue."""
    return [pid for (pid,) in connection.execute(HOLDERS, (compute_lock_key(name),))]


@lru_cache(maxsize=1024)
def translate_sql(statement: str, *, named: bool) -> str:
    """Replace SQLite's placeholders, LIKE and `instr` in a statement with their PostgreSQL equivalents.

    With the collation "C", ILIKE ignores the case of ASCII letters only, as SQLite does, and is much faster.
    """
    statement = statement.replace(" LIKE ", ' COLLATE "C" ILIKE ').replace("instr(", "strpos(")
    return re.sub(r":([a-z_]+)", r"%(\1)s", statement) if named else statement.replace("?", "%s")


def is_away(error: BaseException) -> bool:
    """Return True if an error means that the server is unreachable or read-only, so that a retry may succeed."""
    if isinstance(error, (psycopg.InterfaceError, StoreAway)):
        return True
    if not isinstance(error, psycopg.Error):
        return False
    state = error.sqlstate
    is_connection_fault = state is None or state.startswith("08")  # the class of connection exceptions
    return state in AWAY or (isinstance(error, psycopg.OperationalError) and is_connection_fault)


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
    if isinstance(error, psycopg.Error):
        return StoreError(f"the queue's database: {text}")
    return StoreError(f"the queue could not be changed: {describe_error(error)}")
