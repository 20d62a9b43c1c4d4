"""A file that lists the messages being sent to peers, so that after a crash each is sent to the same peer again.

A peer recognises a repeated transfer and does not store it twice, but another peer would accept it as a new message. So
the peer is recorded before the first byte is sent: one line in a file beside the database, one write, no sync. After
kill -9 the kernel still has the line. After a power cut the last lines may be missing, and a message may be delivered
twice.

    QUEUE_ID COPY peer:NODE_ID      begun
    QUEUE_ID COPY -                 ended; the peer does not have it

After a restart, a delivery whose transfer was interrupted is in doubt with the peer that was recorded last."""

import contextlib
import os
from collections.abc import Iterable, Mapping
from pathlib import Path

from gossip.durable_file import write_all
from smtp_edge.core.queue.entry import Key

FILE = "offers"
WITHDRAWN = "-"
LENGTH_MAX = 1 << 20
"""The size in bytes at which the file is replaced by one that lists only the open transfers."""


class PeerOffers:
    """Records in a file which deliveries are being sent to which peer, so that this is known after a crash.

    Use it on one event loop. A disk error can cause a duplicate, but no loss.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._open: dict[Key, str] = {}
        self._file: int | None = None
        self._length = 0

    def read(self) -> Mapping[Key, str]:
        """Return the peer of each delivery whose transfer an earlier process left unfinished."""
        try:
            return parse(self._path.read_text(encoding="ascii", errors="replace").splitlines())
        except OSError:
            return {}

    def restart(self) -> None:
        """Empty the list, after the queue has recorded the unfinished transfers."""
        self._open = {}
        self._rewrite()

    def note(self, key: Key, hop: str) -> None:
        """Record that a transfer begins."""
        self._open[key] = hop
        self._write(_line(key, hop))

    def withdraw(self, key: Key) -> None:
        """Record that a transfer has ended and that the peer does not have the message."""
        if self._open.pop(key, None) is not None:
            self._write(_line(key, WITHDRAWN))

    def forget(self, keys: Iterable[Key]) -> None:
        """Drop transfers whose end the queue has recorded."""
        for key in keys:
            self._open.pop(key, None)

    def close(self) -> None:
        if self._file is not None:
            os.close(self._file)
            self._file = None

    def _write(self, line: bytes) -> None:
        if self._file is None:
            return
        if self._length + len(line) > LENGTH_MAX:
            self._rewrite()
            return
        with contextlib.suppress(OSError):
            self._length += len(line)
            write_all(self._file, line)

    def _rewrite(self) -> None:
        """Replace the file with one that lists only the open transfers. After an error, nothing more is recorded."""
        self.close()
        fresh = self._path.with_suffix(".new")
        text = b"".join(_line(key, hop) for key, hop in self._open.items())
        try:
            self._file = os.open(fresh, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND | os.O_CLOEXEC, 0o600)
            write_all(self._file, text)
            self._length = len(text)
            fresh.replace(self._path)
        except OSError:
            self.close()


def parse(lines: Iterable[str]) -> dict[Key, str]:
    """Return the unfinished transfers in the lines of the file. Incomplete and invalid lines are ignored."""
    unfinished: dict[Key, str] = {}
    for line in lines:
        words = line.split(" ")
        if len(words) != 3:
            continue
        queue_id, copy, hop = words
        if not copy.isdecimal():
            continue
        key = queue_id, int(copy)
        if hop == WITHDRAWN:
            unfinished.pop(key, None)
        else:
            unfinished[key] = hop
    return unfinished


def _line(key: Key, hop: str) -> bytes:
    queue_id, copy = key
    return f"{queue_id} {copy} {hop}\n".encode("ascii", "replace")
