"""Reads and applies replicated table changes in PostgreSQL, using asyncpg.

PostgreSQL itself converts a row's JSON to the column types (`jsonb_populate_record`). The versions of a message's rows
are written first, sorted by key, so that two messages do not deadlock on them. A connection is closed after any
failure.

PgBouncer is supported in the pool modes session and transaction. For that reason there are no start-up settings, which
it refuses, and all work happens in transactions without named prepared statements, because the next transaction may use
another server connection.
"""

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from itertools import groupby
from operator import attrgetter
from typing import Any

from smtp_edge.base.monitoring.error_text import describe_error
from smtp_edge.base.runtime.postgres_trust import add_trust
from smtp_edge.config.values.extras import advise_extra
from smtp_edge.features.builtin_sinks.replication.databases import (
    Applied,
    Conflict,
    NotYet,
    OutboxRow,
    Unavailable,
    build_upsert,
    key_text,
    name_tables,
    parse_outbox_row,
    quote,
)
from smtp_edge.features.builtin_sinks.replication.table_changes import Poisoned, ReplicatedTable, RowChange, dump_row
from smtp_edge.sinks.api import Watched

try:
    import asyncpg
except ImportError:  # reported by the constructor
    asyncpg = None

MARGIN = 1.5
"""The client's timeout for a query, as a multiple of PostgreSQL's own timeout.

PostgreSQL then times out first, and its error says what was slow.
"""
IDLE_MAX = 20
"""Most idle connections that are kept for reuse."""
_DATA = "22"
"""The SQLSTATE class for invalid data. A message with such an error can never be applied."""
_CONSTRAINT = "23"
"""The SQLSTATE class for violated constraints. Except for the next two codes, the message can never be applied."""
_FOREIGN_KEY = "23503"
"""The SQLSTATE of a violated foreign key. The row that it refers to may still arrive."""
_UNIQUE = "23505"
"""The SQLSTATE of a violated unique key. A change that frees the value may still arrive."""

_IN_THE_WAY = ("40P01", "40001")
"""The SQLSTATE codes for a deadlock and a serialization failure."""
DEADLOCKS_MAX = 4
"""How many times a message's transaction is retried at once after a deadlock."""

TABLES = """
CREATE TABLE IF NOT EXISTS smtpmesh_applied (
    key text PRIMARY KEY, applied_at timestamptz NOT NULL DEFAULT now(),
    changes integer NOT NULL DEFAULT 0, stale integer NOT NULL DEFAULT 0, repeats integer NOT NULL DEFAULT 0);
CREATE TABLE IF NOT EXISTS smtpmesh_versions (
    table_name text, key text, version bigint NOT NULL, deleted boolean NOT NULL, PRIMARY KEY (table_name, key));
CREATE TABLE IF NOT EXISTS smtpmesh_outbox (
    id bigserial PRIMARY KEY, table_name text NOT NULL, key jsonb NOT NULL, op text NOT NULL, row_json jsonb,
    made_at timestamptz NOT NULL DEFAULT now(), sent_at timestamptz, queue_id text NOT NULL DEFAULT '');
CREATE INDEX IF NOT EXISTS smtpmesh_outbox_unsent ON smtpmesh_outbox (id) WHERE sent_at IS NULL;
CREATE INDEX IF NOT EXISTS smtpmesh_applied_at ON smtpmesh_applied (applied_at);
"""
BEGIN = """
BEGIN; SET LOCAL statement_timeout = {statement_ms}; SET LOCAL idle_in_transaction_session_timeout = {idle_ms}
"""
MADE = """
SELECT count(*) = 3 FROM pg_class WHERE pg_table_is_visible(oid)
AND relname IN ('smtpmesh_applied', 'smtpmesh_versions', 'smtpmesh_outbox')
"""
"""A query for whether smtpmesh's three bookkeeping tables exist.

It reads pg_class, because the result of to_regclass can be stale within a transaction.
"""
CLAIM = """
INSERT INTO smtpmesh_applied (key) VALUES ($1)
ON CONFLICT (key) DO UPDATE SET repeats = smtpmesh_applied.repeats + 1 RETURNING repeats
"""
VERSIONS = """
INSERT INTO smtpmesh_versions AS there (table_name, key, version, deleted)
SELECT * FROM unnest($1::text[], $2::text[], $3::bigint[], $4::boolean[])
ON CONFLICT (table_name, key) DO UPDATE SET version = excluded.version, deleted = excluded.deleted
WHERE there.version < excluded.version RETURNING table_name, key
"""
COUNT = "UPDATE smtpmesh_applied SET changes = $2, stale = $3 WHERE key = $1"
GENERATED = """
SELECT name, attname, attgenerated <> '' AS is_computed
FROM unnest($1::text[]) AS name JOIN pg_attribute ON attrelid = to_regclass(name)
WHERE attgenerated <> '' OR attidentity = 'a'
"""
"""A query for the columns that are GENERATED ALWAYS. An identity can be inserted, but a computed column cannot."""
FUNCTION = """
CREATE OR REPLACE FUNCTION smtpmesh_note_change() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
SET search_path = {schema}, pg_temp AS $$
BEGIN
    IF TG_OP = 'DELETE' OR TG_OP = 'UPDATE' AND to_jsonb(OLD) -> TG_ARGV[1] <> to_jsonb(NEW) -> TG_ARGV[1] THEN
        INSERT INTO smtpmesh_outbox (table_name, key, op) VALUES (TG_ARGV[0], to_jsonb(OLD) -> TG_ARGV[1], 'delete');
    END IF;
    IF TG_OP <> 'DELETE' THEN
        INSERT INTO smtpmesh_outbox (table_name, key, op, row_json)
        VALUES (TG_ARGV[0], to_jsonb(NEW) -> TG_ARGV[1], 'upsert', to_jsonb(NEW));
    END IF;
    RETURN NULL;
END $$
"""
TRUNCATE_FUNCTION = """
CREATE OR REPLACE FUNCTION smtpmesh_note_truncate() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
SET search_path = {schema}, pg_temp AS $$
DECLARE
    emptied record;
BEGIN
    FOR emptied IN
        WITH RECURSIVE referring (id, depth) AS (
            SELECT TG_RELID, 0
            UNION
            SELECT conrelid, depth + 1 FROM referring JOIN pg_constraint ON confrelid = id
            WHERE conrelid NOT IN (id, TG_RELID) AND depth < 100
        )
        SELECT id, string_to_array(encode(tgargs, 'escape'), chr(92) || '000') AS arguments
        FROM referring JOIN pg_trigger ON tgrelid = id AND tgname = TG_NAME AND tgenabled <> 'D'
        GROUP BY id, tgargs ORDER BY max(depth) DESC
    LOOP
        EXECUTE format(
            'INSERT INTO smtpmesh_outbox (table_name, key, op) '
            'SELECT %1$L, to_jsonb(%2$I), ''delete'' FROM %3$s ORDER BY %2$I DESC',
            emptied.arguments[1], emptied.arguments[2], emptied.id::regclass);
    END LOOP;
    RETURN NULL;
END $$
"""
"""Records a TRUNCATE as deletions, in an order that foreign keys allow.

PostgreSQL truncates a table only together with all that refer to it, but fires their triggers in the order of the
statement. So the rows of those tables are recorded first here. Their own triggers repeat that, which is harmless.
"""
TRUNCATE_TRIGGER = """
CREATE OR REPLACE TRIGGER smtpmesh_outbox_truncate BEFORE TRUNCATE ON {table}
FOR EACH STATEMENT EXECUTE FUNCTION smtpmesh_note_truncate('{name}', '{key}')
"""
TRIGGER = """
CREATE OR REPLACE TRIGGER smtpmesh_outbox AFTER INSERT OR UPDATE OR DELETE ON {table}
FOR EACH ROW EXECUTE FUNCTION smtpmesh_note_change('{name}', '{key}')
"""
OUTBOX = """
SELECT id, table_name, key::text, op, row_json::text FROM smtpmesh_outbox
WHERE sent_at IS NULL AND table_name = ANY($1::text[]) ORDER BY id LIMIT $2
"""
LOCK = 0x736D7470
"""The key of the PostgreSQL advisory lock that is held while the tables are created."""


class _Deadlock(Unavailable):
    """The server aborted the transaction because of a deadlock. Nothing was changed, and a retry may succeed."""


class PostgreSQL:
    """A `Database` in PostgreSQL. Raises ValueError if asyncpg is not installed."""

    def __init__(
        self, address: str, password: Watched[str], tables: Mapping[str, ReplicatedTable], timeout_s: float
    ) -> None:
        if asyncpg is None:
            raise ValueError(f"PostgreSQL needs asyncpg: {advise_extra('postgres')}")
        self._address = address
        self._password = password
        self._timeout_s = timeout_s
        self._begin = BEGIN.format(statement_ms=round(timeout_s * 1000), idle_ms=round(timeout_s * 1000 * MARGIN))
        self._tables = tables
        self._idle: list[Any] = []
        self._made = False

    async def apply(self, key: str, steps: Sequence[Sequence[RowChange]], count: int) -> Applied:
        """Apply a message in one transaction, and retry if the server aborts it because of a deadlock."""
        for _ in range(DEADLOCKS_MAX):
            try:
                return await self._apply(key, steps, count)
            except _Deadlock:
                continue
        return await self._apply(key, steps, count)

    async def _apply(self, key: str, steps: Sequence[Sequence[RowChange]], count: int) -> Applied:
        async with self._transaction() as connection:
            if await connection.fetchval(CLAIM, key):
                return Applied(repeated=True)
            names = {quote(change.table) for step in steps for change in step}
            generated = await connection.fetch(GENERATED, list(names))
            done = 0
            for step in steps:
                done += await self._take_step(connection, step, generated)
            await connection.execute(COUNT, key, done, count - done)
            return Applied(changes=done, stale=count - done)

    async def _take_step(self, connection: Any, changes: Sequence[RowChange], generated: Sequence[Any]) -> int:
        """Apply those changes that are newer than their row's stored version, and return their number.

        No two of the changes may concern the same row. `generated` has the rows of the query `GENERATED`.
        """
        ordered = sorted(changes, key=lambda change: (change.table, key_text(change)))
        rows = await connection.fetch(
            VERSIONS,
            [change.table for change in ordered],
            [key_text(change) for change in ordered],
            [change.version for change in ordered],
            [change.op == "delete" for change in ordered],
        )
        newer = {(row["table_name"], row["key"]) for row in rows}
        due = (change for change in changes if (change.table, key_text(change)) in newer)
        for op, run in groupby(due, attrgetter("op")):
            if op == "delete":
                await self._delete(connection, list(run))
            else:
                for change in run:
                    statement = _build_upsert(self._tables[change.table], change, generated)
                    await _execute(connection, [change], statement, dump_row(change.row))
        return len(newer)

    async def _delete(self, connection: Any, changes: Sequence[RowChange]) -> None:
        """Delete rows in one statement, so that their foreign keys are checked when all of them are gone."""
        rows: dict[str, list[str]] = {}
        for change in changes:
            rows.setdefault(change.table, []).append(dump_row(change.row))
        clauses = [_build_deletion(self._tables[name], number) for number, name in enumerate(rows, 1)]
        arrays = [f"[{', '.join(texts)}]" for texts in rows.values()]
        await _execute(connection, changes, f"WITH {', '.join(clauses)} SELECT", *arrays)

    async def forget(self, days: float) -> None:
        async with self._transaction() as connection:
            for table, column in (("smtpmesh_applied", "applied_at"), ("smtpmesh_outbox", "sent_at")):
                await connection.execute(
                    f"DELETE FROM {table} WHERE {column} < now() - make_interval(secs => $1)", days * 86400
                )

    async def install(self, tables: Sequence[ReplicatedTable]) -> None:
        async with self._transaction() as connection:
            schema = await connection.fetchval("SELECT quote_ident(current_schema())")
            for function in (FUNCTION, TRUNCATE_FUNCTION):
                await connection.execute(function.format(schema=schema))
            for table in tables:
                for trigger in (TRIGGER, TRUNCATE_TRIGGER):
                    await connection.execute(trigger.format(table=quote(table.name), name=table.name, key=table.key))

    async def read_outbox(self, limit: int) -> list[OutboxRow]:
        async with self._transaction() as connection:
            rows = await connection.fetch(OUTBOX, list(self._tables), limit)
        return [parse_outbox_row(*row) for row in rows]

    async def mark_sent(self, ids: Sequence[int], queue_id: str) -> None:
        async with self._transaction() as connection:
            statement = "UPDATE smtpmesh_outbox SET sent_at = now(), queue_id = $2 WHERE id = ANY($1::bigint[])"
            await connection.execute(statement, list(ids), queue_id)

    async def close(self) -> None:
        while self._idle:
            self._idle.pop().terminate()

    # -- connections ---------------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def _transaction(self) -> AsyncIterator[Any]:
        """Provide a connection in a transaction that has a timeout. Raises Unavailable, Poisoned or NotYet."""
        connection = None
        try:
            async with asyncio.timeout(self._timeout_s * MARGIN):
                connection = await self._take()
                async with self._between_begin_and_commit(connection):
                    yield connection
            self._give_back(connection)
        except BaseException as error:
            if connection is not None:
                connection.terminate()
            raise _translate(error) from error

    async def _take(self) -> Any:
        """Return an idle connection, or open a new one. The first one also creates the bookkeeping tables."""
        while self._idle:
            connection = self._idle.pop()
            if not connection.is_closed():
                return connection
        connection = await asyncpg.connect(
            add_trust(self._address),
            password=self._password.value or None,
            timeout=self._timeout_s,
            statement_cache_size=0,
            server_settings={"application_name": "smtpmesh"},
        )
        if not self._made:
            try:
                await self._make_tables(connection)
            except BaseException:
                connection.terminate()
                raise
            self._made = True
        return connection

    async def _make_tables(self, connection: Any) -> None:
        """Create smtpmesh's bookkeeping tables if they are missing.

        The check comes first because CREATE INDEX IF NOT EXISTS locks a table even if the index exists.
        """
        async with self._between_begin_and_commit(connection):
            if await connection.fetchval(MADE):
                return
            await connection.execute("SELECT pg_advisory_xact_lock($1)", LOCK)
            if not await connection.fetchval(MADE):  # the previous lock holder may have made them
                await connection.execute(TABLES)

    @asynccontextmanager
    async def _between_begin_and_commit(self, connection: Any) -> AsyncIterator[None]:
        """Wrap a block in BEGIN and COMMIT. There is no ROLLBACK, because an error closes the connection."""
        await connection.execute(self._begin)
        yield
        await connection.execute("COMMIT")

    def _give_back(self, connection: Any) -> None:
        if len(self._idle) < IDLE_MAX and not connection.is_closed():
            self._idle.append(connection)
        else:
            connection.terminate()


def _build_upsert(table: ReplicatedTable, change: RowChange, generated: Sequence[Any]) -> str:
    """Build the SQL statement that writes a row. Its parameter is the row as JSON."""
    name = quote(table.name)
    is_computed = {row["attname"]: row["is_computed"] for row in generated if row["name"] == name}
    columns = [column for column in sorted(change.row) if not is_computed.get(column)]
    listed = ", ".join(map(quote, columns))
    values = f"OVERRIDING SYSTEM VALUE SELECT {listed} FROM jsonb_populate_record(NULL::{name}, $1::jsonb)"
    return build_upsert(table, columns, values, fixed=is_computed.keys())


def _build_deletion(table: ReplicatedTable, number: int) -> str:
    """Build the clause of WITH that deletes the rows which the parameter `number` has as a JSON array."""
    name = quote(table.name)
    key = quote(table.key)
    keys = f"SELECT {key} FROM jsonb_populate_recordset(NULL::{name}, ${number}::jsonb)"
    return f"smtpmesh_{number} AS (DELETE FROM {name} WHERE {key} = ANY(ARRAY({keys})))"


async def _execute(connection: Any, changes: Sequence[RowChange], statement: str, *parameters: str) -> None:
    """Run the statement that makes some changes. Its error names their tables."""
    try:
        await connection.execute(statement, *parameters)
    except asyncpg.PostgresError as error:
        raise _translate(error, changes) from error


def _translate(error: BaseException, changes: Sequence[RowChange] = ()) -> BaseException:
    """Translate an asyncpg or network error into an exception of `Database`. Return other errors unchanged."""
    if isinstance(error, asyncpg.PostgresError):
        state = str(getattr(error, "sqlstate", None) or "")
        text = f"{name_tables(changes)}PostgreSQL: {str(error).partition(chr(10))[0][:200]} ({state})"
        if state in (_FOREIGN_KEY, _UNIQUE):
            return NotYet(text) if state == _FOREIGN_KEY else Conflict(text)
        if state in _IN_THE_WAY:
            return _Deadlock(text)
        return Poisoned(text) if state[:2] in (_DATA, _CONSTRAINT) else Unavailable(text)
    if isinstance(error, TimeoutError):
        return Unavailable("PostgreSQL does not answer in time")
    if isinstance(error, (OSError, asyncpg.InterfaceError, asyncpg.InternalClientError)):
        return Unavailable(f"PostgreSQL cannot be asked: {describe_error(error)[:200]}")
    return error
