"""Finds how much of its quota a mailbox uses, without reading all its files for each message. All calls block.

Between two measurements, the node adds its own deliveries to the last result. A message is refused only after a new
measurement, so only what others have added lately is missed. A measurement reads the directories that have changed.
"""

import contextlib
import os
import threading
import time
from pathlib import Path
from typing import NamedTuple

from smtp_edge.features.builtin_sinks.maildir.files import list_names, read_change_ns

FILES_PER_DELIVERY = 10
"""A mailbox is measured again after one delivery for so many of its files. With more, that costs more time."""
TRUSTED_S = 60.0
"""It is also measured again after this time."""
ROOM_SHARE = 0.1
"""It is also measured again once this share of its room is used. Other nodes and workers may be using the same room."""
SETTLED_NS = 2 * 10**9
"""A directory that has changed more recently may change again without getting another time."""


class _Part(NamedTuple):
    """What one directory `new` or `cur` had."""

    changed_ns: int | None
    """When the directory had last changed, or None if a further change might not show."""
    file_count: int
    size_bytes: int


class Usage:
    """The size of the messages in all folders of one mailbox. Several threads may use it."""

    def __init__(self, mailbox: Path) -> None:
        self._mailbox = mailbox
        self._parts: dict[Path, _Part] = {}
        self._used_bytes = 0
        self._measured_bytes = 0
        self._deliveries_left = 0
        self._trusted_until = 0.0
        self._lock = threading.Lock()

    def admit(self, size_bytes: int, quota_bytes: int) -> bool:
        """Count a message and return True if it fits into the quota. Raises OSError."""
        with self._lock:
            is_trusted = self._deliveries_left > 0 and time.monotonic() < self._trusted_until
            trusted_bytes = self._measured_bytes + ROOM_SHARE * (quota_bytes - self._measured_bytes)
            if not is_trusted or self._used_bytes + size_bytes > trusted_bytes:
                self._measure()
            if self._used_bytes + size_bytes > quota_bytes:
                return False
            self._used_bytes += size_bytes
            self._deliveries_left -= 1
            return True

    def _measure(self) -> None:
        mailbox = self._mailbox
        folders = [mailbox, *(mailbox / name for name in list_names(mailbox) if name[:1] == "." and name.strip("."))]
        paths = [folder / name for folder in folders for name in ("new", "cur")]
        self._parts = {path: _measure_part(path, self._parts.get(path)) for path in paths}
        self._measured_bytes = sum(part.size_bytes for part in self._parts.values())
        self._used_bytes = self._measured_bytes
        self._deliveries_left = sum(part.file_count for part in self._parts.values()) // FILES_PER_DELIVERY
        self._trusted_until = time.monotonic() + TRUSTED_S


def _measure_part(path: Path, before: _Part | None) -> _Part:
    """Measure a directory, unless it has not changed since the result `before`."""
    changed_ns = read_change_ns(path)
    if before is not None and before.changed_ns == changed_ns:
        return before
    is_settled = time.time_ns() - changed_ns > SETTLED_NS
    names = list_names(path)
    size_bytes = 0
    for name in names:
        with contextlib.suppress(FileNotFoundError):  # a reader has moved or removed it
            size_bytes += os.lstat(f"{path}/{name}").st_size
    return _Part(changed_ns if is_settled else None, len(names), size_bytes)
