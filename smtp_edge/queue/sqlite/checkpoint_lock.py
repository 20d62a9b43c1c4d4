"""A lock between readers and checkpoints of one store: many readers, or one checkpoint.

A checkpoint that meets a reader's snapshot stops half-way, which disk_faults.py explains must not happen. Reads are
short, except for counting the totals at a start. So a routine checkpoint that finds readers is postponed, and only an
urgent one waits for them."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager


class CheckpointLock:
    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._readers = 0
        self._closed = False

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Hold the lock as one of several readers; waits while a checkpoint runs."""
        with self._changed:
            self._changed.wait_for(lambda: not self._closed)
            self._readers += 1
        try:
            yield
        finally:
            with self._changed:
                self._readers -= 1
                self._changed.notify_all()

    @contextmanager
    def alone(self, *, wait: bool) -> Iterator[bool]:
        """Hold the lock alone. Yields False at once if there are readers and `wait` is not set."""
        with self._changed:
            entered = wait or not self._readers
            if entered:
                self._closed = True
                self._changed.wait_for(lambda: not self._readers)
        if not entered:
            yield False
            return
        try:
            yield True
        finally:
            with self._changed:
                self._closed = False
                self._changed.notify_all()
