"""Makes an Idempotency-Key hold for all workers of a node, although each of them has a queue of its own.

A request first reserves its key, and then looks for it in every queue. The reservation lasts until the message is
stored, so a later request finds either the reservation or the message. No worker asks another, so the keys of a worker
that is down or has been removed count too.
"""

import asyncio
import errno
import fcntl
import os
import sqlite3
import time
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path

from smtp_edge.base.storage.errors import StoreError
from smtp_edge.config.file_lookup import is_file
from smtp_edge.config.worker_files import find_folders, worker_folder
from smtp_edge.config.workers import Worker
from smtp_edge.core.queue.entry import KnownRequest
from smtp_edge.core.queue.folder.layout import DATABASE, demand_no_repair
from smtp_edge.core.queue.sql.writing import requests

LOCKS = "requests.lock"
"""An empty file in the node's data folder. A lock on one of its bytes reserves a key."""
OFFSET_DIGITS = 15
"""So many hexadecimal digits of a key's digest are the offset of its byte. One more would overflow the offset."""
BUSY_S = 2.0
"""The longest wait for a queue that its worker is just opening or closing."""

Found = dict[str, KnownRequest]
"""Earlier requests by the digests of their keys."""


class KeysUnderWay:
    """The keys of the requests that are being handled. With a `path`, other processes see them too.

    The kernel releases the locks of a process that ends.
    """

    def __init__(self, path: Path | None = None) -> None:
        self._path = path
        self._descriptor: int | None = None
        """Stays open, because closing it would release all locks."""
        self._keys: set[str] = set()

    def reserve(self, key: str) -> bool:
        """Reserve a key, or return False if another request has it. Raises StoreError."""
        if key in self._keys:
            return False
        try:
            self._lock(key, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            if self._descriptor is not None and error.errno in (errno.EACCES, errno.EAGAIN):
                return False
            raise StoreError(f"{self._path} cannot be locked: {error.strerror}") from error
        self._keys.add(key)
        return True

    def release(self, key: str) -> None:
        """Release a key that `reserve` has granted."""
        self._keys.remove(key)
        self._lock(key, fcntl.LOCK_UN)

    def _lock(self, key: str, command: int) -> None:
        if self._path is None:
            return
        if self._descriptor is None:
            self._descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT, 0o600)
        fcntl.lockf(self._descriptor, command, 1, int(key[:OFFSET_DIGITS], 16))


class WorkerQueues:
    """Looks for keys in the queues of all workers. The constructor blocks, and raises OSError.

    `data_dir` is the worker's own, and `find_own` asks its store. A store in PostgreSQL knows the keys of all nodes.
    `requires_copy` says whether mail may be accepted only with a second copy.
    """

    def __init__(
        self,
        worker: Worker,
        data_dir: Path,
        find_own: Callable[[str], Awaitable[KnownRequest | None]],
        requires_copy: Callable[[], bool],
    ) -> None:
        shared = worker.shared_dir(data_dir)
        numbers = {*range(1, worker.count + 1), *find_folders(shared)} - {worker.number}
        self._others = {Worker(number, worker.count): worker_folder(shared, number) / "queue" for number in numbers}
        self._find_own = find_own
        self._requires_copy = requires_copy
        self._thread = ThreadPoolExecutor(1, "keys")
        self._turn = asyncio.Lock()
        self._asked: list[str] = []
        """The keys for the next search. They share it, because opening a queue costs far more than asking it."""
        self._next_search: asyncio.Task[Found] | None = None

    async def find(self, key: str) -> KnownRequest | None:
        """Return the request that a worker has accepted with this key, or None. Raises StoreError."""
        known = await self._find_own(key)
        if known is not None or not self._others:
            return known
        self._asked.append(key)
        if self._next_search is None:
            self._next_search = asyncio.create_task(self._search_in_turn())
        found = await asyncio.shield(self._next_search)
        return found.get(key)

    async def _search_in_turn(self) -> Found:
        async with self._turn:
            keys = self._asked
            self._asked = []
            self._next_search = None
            search = partial(self._search, keys, requires_copy=self._requires_copy())
            return await asyncio.get_running_loop().run_in_executor(self._thread, search)

    def _search(self, keys: Sequence[str], *, requires_copy: bool) -> Found:
        found: Found = {}
        for worker, directory in self._others.items():
            try:
                if is_file(directory / DATABASE) and not (worker.retiring and _has_lapsed(directory)):
                    found |= _read_queue(directory, keys, requires_copy=requires_copy)
            except (sqlite3.Error, OSError) as error:
                raise StoreError(f"the queue in {directory} cannot be read: {error}") from error
        return found


def _has_lapsed(directory: Path) -> bool:
    """Return True if a queue has not been written to for as long as keys are kept. A reader leaves an empty log."""
    states = [path.stat() for path in (directory / DATABASE, directory / f"{DATABASE}-wal") if is_file(path)]
    return all(state.st_mtime < time.time() - requests.KEPT_S for state in states if state.st_size)


def _read_queue(directory: Path, keys: Sequence[str], *, requires_copy: bool) -> Found:
    """Look for keys in another worker's queue. Raises StoreError, sqlite3.Error or OSError.

    The connection is not kept, because that worker may replace the file, or recover its log after a crash.
    """
    demand_no_repair(directory)
    found: Found = {}
    uri = f"{(directory / DATABASE).absolute().as_uri()}?mode=ro"
    with closing(sqlite3.connect(uri, uri=True, timeout=BUSY_S)) as connection:
        if not connection.execute("PRAGMA user_version").fetchone()[0]:
            return found  # nothing was ever stored
        for key in keys:
            if known := requests.find_request(connection, key):
                may_lack_copy = requires_copy and requests.is_waiting(connection, known)
                found[key] = replace(known, may_lack_copy=may_lack_copy)
    return found
