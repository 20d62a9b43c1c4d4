"""Keeps the addresses that a mail store has confirmed on disk, so that they get mail while the store is down.

The file is only a cache. If it cannot be used, no address counts as confirmed, and a damaged file is deleted.
"""

import sqlite3
from contextlib import closing, suppress
from pathlib import Path

import structlog

log = structlog.get_logger()

CONFIRMED_S = 31 * 86400.0
"""For how long a confirmation counts, as with Postfix's `address_verify_positive_expire_time`."""
ADDRESSES_MAX = 1_000_000
"""An address is dropped after this many later confirmations, because a store with a catch-all confirms any number."""
_TABLE = "CREATE TABLE IF NOT EXISTS confirmed (address TEXT NOT NULL UNIQUE, at REAL NOT NULL)"


class ConfirmedAddresses:
    """The confirmed addresses in one file. The methods block, and take the Unix time."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def contains(self, address: str, now: float) -> bool:
        """Return True if the store has confirmed an address within `CONFIRMED_S`."""
        return self._run(("SELECT 1 FROM confirmed WHERE address = ? AND at > ?", address, now - CONFIRMED_S))

    def add(self, address: str, now: float) -> None:
        """Record that the store has confirmed an address."""
        self._run(
            ("REPLACE INTO confirmed VALUES (?, ?)", address, now),
            ("DELETE FROM confirmed WHERE rowid <= last_insert_rowid() - ?", ADDRESSES_MAX),
        )

    def remove(self, address: str) -> None:
        """Record that the store does not know an address."""
        self._run(("DELETE FROM confirmed WHERE address = ?", address))

    def _run(self, *statements: tuple[str, *tuple[str | float, ...]]) -> bool:
        """Run statements, each with its values, in one transaction. Return True if one of them has found a row."""
        try:
            with closing(sqlite3.connect(self._path)) as database, database:
                database.execute(_TABLE)
                rows = [database.execute(text, values).fetchone() for text, *values in statements]
        except sqlite3.Error as error:
            # Event recipients.file_failed: The addresses that the mail store has confirmed cannot be read or written.
            log.warning("recipients.file_failed", path=str(self._path), reason=str(error))
            if error.sqlite_errorcode in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
                with suppress(OSError):
                    self._path.unlink()
            return False
        return any(rows)
