"""Builds the SQL that creates or upgrades the tables of queues in PostgreSQL. This module does no I/O.

A node runs it on each new connection, and `smtpmesh queue schema` prints it for an administrator. Each step runs only
if its result is missing, so the SQL needs no privilege and locks no table once the tables are complete.

    NAME.entry, delivery, note    the tables of sql/schema/rows.py, and those of sql/finding/tables.py
    NAME.writer                   one row: the process that owns the queue, and its last commit (writer.py)
    NAME.queue_version            the version of these tables
    _smtpmesh.relay               the counter of each node (heartbeats.py)
    _smtpmesh.body, chunk         the mail data of all nodes; large mail data is in chunks
    _smtpmesh.takeover            how many messages of a node others have taken over since it stopped
    _smtpmesh.fact, fact_progress the suppression list and the other facts of feedback (facts.py)
    _smtpmesh.standing_order      the orders that each node knows, with a table of progress as for `fact`
    _smtpmesh.quota               the use of quotas that each node knows, likewise
"""

import re
import textwrap
from collections.abc import Sequence

from smtp_edge.core.queue.search.query import Field
from smtp_edge.core.queue.sql.finding.tables import FINDING_TABLES
from smtp_edge.core.queue.sql.schema.rows import (
    ADDITIONS,
    AGE_INDEX,
    AGE_INDEX_NAME,
    BODY_TABLE,
    SCHEMA,
    SCHEMA_VERSION,
)

SHARED = "_smtpmesh"
SHARED_TABLES = """
CREATE TABLE body (queue_id TEXT COLLATE "C" PRIMARY KEY, header_bytes BIGINT NOT NULL, content BYTEA NOT NULL)
    WITH (toast_tuple_target = 8160);
CREATE TABLE chunk (spool TEXT NOT NULL, number BIGINT NOT NULL, content BYTEA NOT NULL, PRIMARY KEY (spool, number));
ALTER TABLE body ALTER content SET STORAGE EXTERNAL;
ALTER TABLE chunk ALTER content SET STORAGE EXTERNAL;
CREATE TABLE relay (name TEXT PRIMARY KEY, counter BIGINT NOT NULL);
CREATE TABLE takeover (name TEXT NOT NULL, heir TEXT NOT NULL, messages BIGINT NOT NULL, PRIMARY KEY (name, heir))
"""
FACT_TABLE_NAMES = ("fact", "standing_order", "quota")
FACT_TABLES = """
CREATE TABLE {table} (position BIGINT NOT NULL UNIQUE, kind TEXT COLLATE "C", key TEXT COLLATE "C",
    version FLOAT8 NOT NULL, expires_s FLOAT8 NOT NULL, body TEXT COLLATE "C" NOT NULL, kept_s FLOAT8 NOT NULL,
    PRIMARY KEY (kind, key));
CREATE INDEX {table}_kept ON {table} (kept_s);
CREATE TABLE {table}_progress (name TEXT PRIMARY KEY, progress BIGINT NOT NULL)
"""
EXTRA_TABLES = f"""\
CREATE INDEX entry_open ON entry (queue_id) WHERE finished_at IS NULL;
CREATE TABLE writer (incarnation TEXT PRIMARY KEY, batch BIGINT NOT NULL, process TEXT NOT NULL,
    ended_by TEXT NOT NULL DEFAULT '');
CREATE TABLE queue_version (version BIGINT NOT NULL);
INSERT INTO queue_version VALUES ({SCHEMA_VERSION})
"""
ADD_AGE_INDEX = f"""\
DO $$ BEGIN
IF to_regclass('{AGE_INDEX_NAME}') IS NULL THEN
{textwrap.indent(AGE_INDEX.strip(), "    ")};
END IF;
EXCEPTION WHEN insufficient_privilege THEN NULL;
END $$;
"""
"""Follows the block of a queue, which sets the search path. The index only saves time, so a node starts without it."""
Step = tuple[str, str, str]
"""A table, one of its columns, and the statements that run if that column is missing."""


def quote(name: str) -> str:
    """Quote the name of a schema or a role for use in a statement."""
    return '"' + name.replace('"', '""') + '"'


def build_tables(names: Sequence[str]) -> str:
    """Build the SQL that completes the shared tables and those of the queues `names`, inside a transaction."""
    turn = "DO $$ BEGIN PERFORM pg_advisory_xact_lock(hashtext('_smtpmesh.relay')); END $$;\n"  # nodes start together
    shared = _build_block(SHARED, [("takeover", "name", SHARED_TABLES)])
    return "".join([turn, shared, *(_build_block(name, _list_steps()) + ADD_AGE_INDEX for name in names)])


def build_fact_tables(tables: Sequence[str] = FACT_TABLE_NAMES) -> str:
    """Build the SQL that creates tables of facts. A node that may not run it still starts."""
    return _build_block(SHARED, [(f"{table}_progress", "name", FACT_TABLES.format(table=table)) for table in tables])


def build_script(names: Sequence[str], role: str) -> str:
    """Build the SQL by which an administrator completes the tables and lets `role` use them."""
    schemas = ", ".join(map(quote, (SHARED, *names)))
    return (
        f"BEGIN;\n{build_tables(names)}{build_fact_tables()}GRANT USAGE ON SCHEMA {schemas} TO {quote(role)};\n"
        f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA {schemas} TO {quote(role)};\nCOMMIT;"
    )


def _list_steps() -> list[Step]:
    """Return the steps that create and upgrade a queue's tables, whose SQL is adapted from that for SQLite."""
    queue = re.sub(r"\b(queue_id|class_id|state) TEXT", r'\1 TEXT COLLATE "C"', SCHEMA.replace(BODY_TABLE, ""))
    for old, new in (
        (" WITHOUT ROWID", ""),
        ("delay_notified INTEGER", "delay_notified BOOLEAN"),
        ("detail TEXT NOT NULL", "detail TEXT NOT NULL, rowid BIGINT GENERATED ALWAYS AS IDENTITY"),
    ):
        queue = queue.replace(old, new)
    uncompressed = ", ".join(f"ALTER {column} SET STORAGE EXTERNAL" for column in Field)  # each search reads them all
    finding = FINDING_TABLES.replace(" TEXT", ' TEXT COLLATE "C"').rstrip()
    return [
        ("queue_version", "version", queue + EXTRA_TABLES),
        *(("delivery", column, statements) for column, statements in ADDITIONS.items()),
        ("presence", "node_id", f"{finding};\nALTER TABLE search_index {uncompressed}"),  # the newest of these tables
    ]


def _build_block(schema: str, steps: Sequence[Step]) -> str:
    """Build a block of SQL that creates a schema if it is missing, and runs each step whose column is missing."""
    text = f"IF NOT EXISTS (SELECT FROM pg_namespace WHERE nspname = '{schema}') THEN\n"
    text += f"    CREATE SCHEMA {quote(schema)};\nEND IF;\nSET LOCAL search_path = {quote(schema)};\n"
    for table, column, statements in steps:
        text += "IF NOT EXISTS (SELECT FROM information_schema.columns\n"
        text += f"    WHERE table_schema = '{schema}' AND table_name = '{table}' AND column_name = '{column}') THEN\n"
        text += f"{textwrap.indent(statements.strip().replace('INTEGER', 'BIGINT'), '    ')};\nEND IF;\n"
    return f"DO $$ BEGIN\n{text}END $$;\n"
