"""Disk space reserved for settlements.

A relay with a full disk can refuse new mail, but it must record what a next hop has accepted, or the next start sends
it again. So a file reserves some space and is deleted when a commit finds none. The space is then used for settlements
only; new mail is refused until the file could be created again."""

from __future__ import annotations

import os
from pathlib import Path

RESERVE = "reserve"
RESERVE_BYTES_MAX = 8 * 1024 * 1024
"""Enough space for some hundred settlements. A checkpoint then frees the log, and the reserve is created again."""
SHARE = 32
"""The reserve takes at most one part in this many of a small disk."""


class DiskReserve:
    """A file that reserves disk space for settlements. Used on the writer's thread.

    A relay with a full disk can refuse new mail, but it must record what a next hop has accepted, or the next start
    sends that mail again. The file is deleted when a commit finds no space, and new mail is refused until the file can
    be created again.
    """

    def __init__(self, directory: Path) -> None:
        self._path = directory / RESERVE

    def hold(self) -> None:
        """Reserve the space unless it is reserved already. If OSError is raised, no space is reserved."""
        if self._path.exists():
            return
        disk = os.statvfs(self._path.parent)
        number = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            os.posix_fallocate(number, 0, min(RESERVE_BYTES_MAX, disk.f_blocks * disk.f_frsize // SHARE))
        except OSError:
            self.release()
            raise
        finally:
            os.close(number)

    def release(self) -> bool:
        """Free the reserved space. Return False if there was no reserve."""
        try:
            self._path.unlink()
        except OSError:
            return False
        return True
