"""Remembers in a queue directory that its mail waits in a PostgreSQL database.

Without it, mail would be forgotten when `queue.store` is changed back, or when a worker is removed.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from pathlib import Path

from gossip.durable_file import replace_file

FILE = "database"
COUNT = "SELECT count(*) FROM entry WHERE finished_at IS NULL"


@dataclass(frozen=True, slots=True)
class RemoteQueue:
    """The PostgreSQL database that holds the queue of a data directory."""

    url: str
    password_file: str
    name: str
    """Of the schema."""

    def save(self, directory: Path) -> None:
        """Write it to the directory. OSError."""
        replace_file(directory / FILE, json.dumps(asdict(self)).encode(), mode=0o644)

    def count(self) -> int:
        """Undelivered messages. A database that cannot be read counts as one, so that somebody looks at it."""
        try:
            import psycopg

            from smtp_edge.queue.sql.postgres_connection import connect
        except ImportError:
            return 1
        try:
            connection = connect(self.url, Path(self.password_file) if self.password_file else None, self.name)
            try:
                return int(connection.execute(COUNT).fetchone()[0])
            finally:
                connection.close()
        except psycopg.errors.UndefinedTable:
            return 0
        except (psycopg.Error, OSError):
            return 1


def find_remote(directory: Path) -> RemoteQueue | None:
    """The database that a directory's mail was stored in last; None if it was the directory itself."""
    try:
        fields = json.loads((directory / FILE).read_text(encoding="utf-8"))
        return RemoteQueue(fields["url"], fields["password_file"], fields["name"])
    except FileNotFoundError:
        return None


def forget_remote(directory: Path) -> None:
    """The mail waits in the directory from now on."""
    (directory / FILE).unlink(missing_ok=True)
