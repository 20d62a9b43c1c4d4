"""Learns from inotify(7) whether a program has written to a file and still has it open.

No other way works for a service that neither owns the file nor may look at other users' processes. If the kernel grants
no watch, or the writer is on another machine, the file counts as closed.
"""

import contextlib
import os
import struct
import threading
from functools import cache
from pathlib import Path
lazy import ctypes

IN_MODIFY = 0x2
IN_CLOSE_WRITE = 0x8
IN_Q_OVERFLOW = 0x4000
EVENT = struct.Struct("iIII")
"""The watch, the mask, a cookie and the length of a name. The events of a watched file have no name."""


class Writers:
    """The files that this process watches. Any thread may ask."""

    def __init__(self) -> None:
        self._libc = ctypes.CDLL(None)
        self._descriptor: int = self._libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        self._open: set[int] = set()
        """The watches whose last event was a write."""
        self._lock = threading.Lock()

    def is_open(self, path: Path) -> bool:
        """Return True if a file was written since the first question about it, and has not been closed since."""
        watch = self._libc.inotify_add_watch(self._descriptor, os.fsencode(path), IN_MODIFY | IN_CLOSE_WRITE)
        with self._lock:
            with contextlib.suppress(OSError):  # there are no further events
                while events := os.read(self._descriptor, 1024 * EVENT.size):
                    self._record(events)
            return watch in self._open

    def _record(self, events: bytes) -> None:
        for watch, mask, _, _ in EVENT.iter_unpack(events):
            if mask & IN_Q_OVERFLOW:
                self._open.clear()
            elif mask & IN_MODIFY:
                self._open.add(watch)
            else:
                self._open.discard(watch)


def has_writer(path: Path) -> bool:
    """Return True if a program is writing a file. The first call for a file begins to watch it."""
    try:
        return _get_writers(os.getpid()).is_open(path)
    except ImportError:  # a Python that was compiled without libffi
        return False


@cache
def _get_writers(_process_id: int) -> Writers:
    """Return the watches of a process. A forked child needs its own, or it would take its parent's events."""
    return Writers()
