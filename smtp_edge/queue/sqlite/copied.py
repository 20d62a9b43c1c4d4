"""A queue directory whose waiting mail another relay has, too: clients hear 250 when both have it on disk."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Protocol

import structlog

from smtp_edge.queue.entry import NewEntry, Stored
from smtp_edge.queue.errors import StoreDoubt, StoreError
from smtp_edge.queue.sql.group_commit import Job, JobResult
from smtp_edge.queue.sqlite.copy_capture import CopyAgain, QueueChanges, begin_capture, read_changes
from smtp_edge.queue.sqlite.store import SQLiteStore
from smtp_edge.queue.sqlite.writer import SQLiteWriter

log = structlog.get_logger()


class CopyFeed(Protocol):
    """Where the changes go. Its methods are called on the event loop."""

    def add(self, changes: QueueChanges) -> None:
        """The changes of the next commit."""
        ...

    def when_kept(self, then: Callable[[bool], None]) -> None:
        """Call `then` when another relay has all changes so far; with False if a client is to send its mail again."""
        ...

    def refuses(self) -> bool:
        """True if no mail may be accepted that this relay alone would have."""
        ...

    @property
    def asks(self) -> bool:
        """True while another relay may have taken over."""
        ...

    def may_send(self) -> bool:
        """True if the stored mail is certainly this relay's, and the keeper is not far behind."""
        ...


class CopyingWriter(SQLiteWriter):
    """Passes on what each commit has changed, in the order of the commits."""

    feed: CopyFeed

    def begin(self, connection: sqlite3.Connection, feed: CopyFeed) -> None:
        """Call it before `start`."""
        self.feed = feed
        begin_capture(connection)

    def commit(self, batch: Sequence[Job[Any]]) -> list[JobResult]:
        results = super().commit(batch)
        try:
            changes = read_changes(self._connection)
        except sqlite3.Error as error:
            self.note_error(error)
            changes = QueueChanges(missed=True)
        if changes:
            self._call(partial(self.feed.add, changes))
        return results

    def _answer(self, results: Sequence[JobResult]) -> None:
        """Clients wait for the other relay; nobody else does."""
        clients = [item for item in results if item.job.change.client_waits and item.error is None]
        if len(clients) < len(results):
            super()._answer([item for item in results if item.error is not None or not item.job.change.client_waits])
        if clients:
            self.feed.when_kept(partial(self._answer_clients, clients))

    def _answer_clients(self, results: Sequence[JobResult], kept: bool) -> None:
        if not kept:
            doubt = StoreDoubt("no other relay has a copy (queue.copies_missing)")
            results = [replace(item, error=doubt) for item in results]
        super()._answer(results)


class CopiedStore(SQLiteStore):
    """Set `feed` before `open`."""

    feed: CopyFeed
    _writer_type = CopyingWriter

    def _create_writer(self, connection: sqlite3.Connection) -> SQLiteWriter:
        writer = super()._create_writer(connection)
        assert isinstance(writer, CopyingWriter)
        writer.begin(connection, self.feed)
        return writer

    async def _keep(self, new: NewEntry, *, accept_token: str = "", claim: bool = True) -> Stored:
        if self.feed.refuses():
            raise StoreError("no other relay is there to keep a copy (queue.copies_missing)")
        return await super()._keep(new, accept_token=accept_token, claim=claim)

    def owns(self, queue_id: str) -> bool:
        return not self.feed.asks or self._is_passing(queue_id)

    def may_attempt(self, queue_id: str) -> bool:
        return self.feed.may_send() or self._is_passing(queue_id)

    async def copy_again(self, after: str, limit: int) -> str:
        """Pass on some waiting messages once more, after a queue id; the last one, or empty if there are no more."""
        return await self._commit(CopyAgain(after, limit))
