"""Chooses the PostgreSQL or SQLite implementation for the database URL of a `replicate` or `applier` sink."""

from collections.abc import Mapping
from pathlib import Path

from smtp_edge.base.runtime.postgres_trust import NEEDS_MODE, lacks_mode
from smtp_edge.config.values.database_urls import has_password
from smtp_edge.features.builtin_sinks.replication.databases import Database
from smtp_edge.features.builtin_sinks.replication.postgresql import PostgreSQL
from smtp_edge.features.builtin_sinks.replication.sqlite import SQLite
from smtp_edge.features.builtin_sinks.replication.table_changes import ReplicatedTable
from smtp_edge.sinks.api import Watched


def open_database(
    address: str, password: Watched[str], tables: Mapping[str, ReplicatedTable], timeout_s: float
) -> Database:
    """Create the `Database` for a postgresql:// or sqlite: address, without connecting.

    Raises ValueError.
    """
    kind, separator, rest = address.partition(":")
    if timeout_s <= 0:
        raise ValueError("statement_timeout_s must be a number of seconds above 0")
    if kind == "sqlite" and separator and Path(rest).is_absolute():
        return SQLite(Path(rest), tables, timeout_s)
    if kind in ("postgresql", "postgres") and rest.startswith("//"):
        if has_password(address):
            raise ValueError("database holds a password: write it into a file and name that as password_file")
        if lacks_mode(address):
            raise ValueError(f"database {NEEDS_MODE}")
        return PostgreSQL(address, password, tables, timeout_s)
    # The value is not shown, as it may hold a password.
    raise ValueError("database is neither postgresql://user@host/name nor sqlite:/path/of/file")
