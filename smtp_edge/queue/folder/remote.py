"""Finds where the mail of a queue directory waits, and counts it.

A file in the directory names the PostgreSQL database that has the mail. Without that file, mail would be forgotten when
`queue.store` is changed back, or when a worker is removed.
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
    """The name of the relay's schema."""

    def save(self, directory: Path) -> None:
        """Write this record to the queue directory. Raises OSError."""
        replace_file(directory / FILE, json.dumps(asdict(self)).encode(), mode=0o644)

    def count(self) -> int:
        """Count the undelivered messages. An unreadable database counts as one, so that somebody examines it."""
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
    """Return the database in which a directory's mail was last stored, or None if the mail is in the directory."""
    try:
        fields = json.loads((directory / FILE).read_text(encoding="utf-8"))
        return RemoteQueue(fields["url"], fields["password_file"], fields["name"])
    except FileNotFoundError:
        return None


def forget_remote(directory: Path) -> None:
    """Record that the mail waits in the directory itself from now on."""
    (directory / FILE).unlink(missing_ok=True)
