"""Counts the mail of a queue in PostgreSQL without opening that queue. This module can be imported without psycopg."""

from contextlib import closing
from pathlib import Path

from smtp_edge.core.queue.folder.remote import RemoteQueue
lazy from smtp_edge.features.postgres.connection import connect

COUNT = "SELECT count(*) FROM entry WHERE finished_at IS NULL"


def count_remote_mail(queue: RemoteQueue) -> int:
    """Count the undelivered messages in the database.

    Returns 1 if the database cannot be read, so that callers do not mistake it for an empty one.
    """
    try:
        import psycopg  # noqa: PLC0415
    except ImportError:
        return 1
    try:
        password_file = Path(queue.password_file) if queue.password_file else None
        with closing(connect(queue.url, password_file, queue.name)) as connection:
            return int(connection.execute(COUNT).fetchone()[0])
    except psycopg.errors.UndefinedTable:
        return 0
    except psycopg.Error, OSError:
        return 1
