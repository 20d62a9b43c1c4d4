"""Records whether a node's queue is in its own directory or in PostgreSQL, and counts the mail in the directory.

A file in the queue directory names the PostgreSQL database that has the mail. Without that file, mail would be
forgotten when `queue.store` is changed back, or when a worker is removed.
"""

import contextlib
import json
import sqlite3
from dataclasses import asdict, dataclass
from pathlib import Path
from urllib.parse import quote

from gossip.durable_file import replace_file
from smtp_edge.config.file_lookup import exists, is_file
from smtp_edge.core.queue.folder.layout import DATABASE, find_ready

FILE = "database"


@dataclass(frozen=True, slots=True)
class RemoteQueue:
    """The PostgreSQL database that holds the queue of a data directory."""

    url: str
    password_file: str
    name: str
    """The name of the node's schema."""

    def save(self, directory: Path) -> None:
        """Write this record to the queue directory, unless it is there already. Raises OSError."""
        path = directory / FILE
        content = json.dumps(asdict(self)).encode()
        if not exists(path) or path.read_bytes() != content:
            replace_file(path, content, mode=0o644)


def find_remote(directory: Path) -> RemoteQueue | None:
    """Return the database in which a directory's mail was last stored, or None if the mail is in the directory."""
    try:
        fields = json.loads((directory / FILE).read_text(encoding="utf-8"))
        return RemoteQueue(fields["url"], fields["password_file"], fields["name"])
    except FileNotFoundError:
        return None


def forget_remote(directory: Path) -> None:
    """Delete the file that names the PostgreSQL database of a queue directory, because the queue is local again."""
    (directory / FILE).unlink(missing_ok=True)


# -- counting ----------------------------------------------------------------------------------------------------------

TIMEOUT_S = 2.0
COUNT_LOCAL = "SELECT (SELECT count(*) FROM entry) - (SELECT count(*) FROM entry WHERE finished_at IS NOT NULL)"
"""SQL that counts the undelivered messages. Both subqueries use indexes, so a long history is not read."""


def count_local_mail(directory: Path) -> int:
    """Count the undelivered messages in `queue.db`. An unreadable file counts as 1, so that it does not seem empty."""
    database = directory / DATABASE
    try:
        if find_ready(directory) is not None:
            return 1
        if not is_file(database):
            return 0
        uri = f"file:{quote(str(database.absolute()))}?mode=ro"
        with contextlib.closing(sqlite3.connect(uri, uri=True, timeout=TIMEOUT_S)) as connection:
            if not connection.execute("PRAGMA user_version").fetchone()[0]:
                return 0  # nothing was ever stored
            return int(connection.execute(COUNT_LOCAL).fetchone()[0])
    except sqlite3.Error, OSError:
        return 1
