"""Prepares the rows for bulk SQL statements, which store many new messages or many outcomes of attempts at once.

Every statement has to wait for the GIL again, and with PostgreSQL for a round trip. A batch needs only a few bulk
statements, however many messages it has. The statements are in `sqlite.sets` and `postgres.sets`, and have the effect
of `insert.put` and `settle.settle`. The changes of one batch were submitted concurrently, so any order is valid.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from smtp_edge.core.queue.entry import FRESH_TOKEN, DeliveryState, Key, Settlement, Stored, claim_fresh, to_us
from smtp_edge.core.queue.sql.changes import Put, Settle
from smtp_edge.core.queue.sql.connection import Connection
from smtp_edge.core.queue.sql.group_commit import Job, JobResult
from smtp_edge.core.queue.sql.insert import (
    accept_key,
    build_delivery_row,
    build_entry_row,
    build_note_row,
    find_transfers,
)
from smtp_edge.core.queue.sql.rows import CLAIMED, Row, encode_body
from smtp_edge.core.queue.sql.settle import log_stale
from smtp_edge.core.queue.sql.totals import TotalsChanges
from smtp_edge.core.queue.sql.wait_rows import WAIT_NAMES, encode_outcome

SMALL_BYTES = 256 * 1024
"""Larger messages are left out of bulk inserts, because the database copies all their mail data at once."""
_REPLACED = ("state", "due_at", "in_doubt_hop", "delay_notified", *WAIT_NAMES)
END_COLUMNS = ", ".join(("queue_id", "copy", "token", "last_hop", "attempts", *_REPLACED))
SET_END = ", ".join(f"{name} = s.{name}" for name in _REPLACED) + (
    ", claimed_by = '', attempts = d.attempts + s.attempts, last_hop = coalesce(nullif(s.last_hop, ''), d.last_hop)"
)
"""The SQL assignments that apply a row `s` with `END_COLUMNS` to a delivery `d`."""
Done = dict[Job[Any], JobResult]
Puts = dict[Job[Any], Put]


def find_puts(batch: Sequence[Job[Any]]) -> Puts:
    """Return the jobs of a batch that store a small message."""
    puts = {job: job.change for job in batch if isinstance(job.change, Put)}
    return {job: put for job, put in puts.items() if len(put.new.entry.data.inline or b"") <= SMALL_BYTES}


class PutSet:
    """The rows for inserting several new messages in bulk, and in `done` the result of each job that stores one.

    A message from a peer whose transfer key is already known is left out: `insert.put` decides whether it is a repeat.
    """

    def __init__(self, connection: Connection, puts: Puts) -> None:
        self.entries, self.bodies, self.deliveries = list[Row](), list[Row](), list[Row]()
        self.done: Done = {}
        transfers = {job: put for job, put in puts.items() if put.accept_token}
        keys = {job: accept_key(put.accept_token, put.new.entry.envelope.recipients) for job, put in transfers.items()}
        in_use = set(find_transfers(connection, list(keys.values())))
        for job, put in puts.items():
            key, totals = keys.get(job), TotalsChanges()
            if key in in_use:
                continue
            if key is not None:
                in_use.add(key)
            self.done[job] = JobResult(job, self._add(put, key, totals), totals)

    def _add(self, put: Put, key: str | None, totals: TotalsChanges) -> Stored:
        entry = put.new.entry
        self.entries.append(build_entry_row(entry, key=key, stored_us=to_us(put.at)))
        self.bodies.append((entry.queue_id, *encode_body(entry.data)))
        token = FRESH_TOKEN if put.incarnation else 0
        for delivery in put.new.deliveries:
            state = CLAIMED if put.incarnation else delivery.state.value
            self.deliveries.append(build_delivery_row(entry, delivery, state, token, put.incarnation))
            totals.add(delivery.class_id, to_us(entry.received_at), "", state)
        totals.add_entry(entry.data)
        return Stored(claim_fresh(put.new)) if put.incarnation else Stored()


class EndSet:
    """The outcomes of attempts in a batch that can be recorded in bulk, because they only end or defer a delivery.

    Each concerns a different delivery.
    """

    def __init__(self, batch: Sequence[Job[Any]]) -> None:
        self.incarnation, self.at_us = "", 0
        self.rows: list[Row] = []
        """One row with `END_COLUMNS` for each settlement."""
        self._ends: dict[Key, tuple[Job[Any], Settlement]] = {}
        self._totals: dict[Job[Any], TotalsChanges] = {}
        self._final: dict[str, TotalsChanges] = {}
        for job in batch:
            if isinstance(job.change, Settle) and all(map(_is_plain, job.change.settlements)):
                self._add(job, job.change)

    def _add(self, job: Job[Any], change: Settle) -> None:
        ends = {(end.queue_id, end.copy): (job, end) for end in change.settlements}
        if len(ends) == len(change.settlements) and self._ends.keys().isdisjoint(ends):
            self.incarnation, self.at_us = change.incarnation, to_us(change.at)
            self.rows += [_build_end_row(end, self.at_us) for end in change.settlements]
            self._ends |= ends
            self._totals[job] = TotalsChanges()

    def note_current(self, current: Iterable[Row]) -> tuple[list[Row], list[str]]:
        """Update the totals for the deliveries that the bulk UPDATE has changed, and log the other outcomes as stale.

        `current` has the queue id, copy number, class and time of receipt of each changed delivery. Returns the history
        rows to insert, and the queue ids of the messages that may now be finished.
        """
        found, notes = {(queue_id, copy): rest for queue_id, copy, *rest in current}, list[Row]()
        for key, (job, end) in self._ends.items():
            if key not in found:
                log_stale(end)
                continue
            class_id, received_us = found[key]
            self._totals[job].add(class_id, received_us, CLAIMED, end.state.value)
            notes += [build_note_row(end.queue_id, note) for note in end.notes]
            if end.state.final:
                self._final[end.queue_id] = self._totals[job]
        return notes, list(self._final)

    def conclude(self, finished: Iterable[Row]) -> Done:
        """Update the totals for the messages that are now finished, and return the results of all jobs.

        `finished` has the queue id, size and spool file of each such message.
        """
        for queue_id, size_bytes, spool in finished:
            self._final[queue_id].finish_entry(size_bytes, spool)
        return {job: JobResult(job, None, totals) for job, totals in self._totals.items()}


def _is_plain(end: Settlement) -> bool:
    ends = end.state.final or (end.state is DeliveryState.DEFERRED and end.wait is not None)
    return ends and not end.reports and not end.class_id and end.recipients is None


def _build_end_row(end: Settlement, at_us: int) -> Row:
    due_us = to_us(end.next_attempt_at) if end.next_attempt_at else at_us
    return (
        end.queue_id,
        end.copy,
        end.token,
        end.hop,
        int(end.attempted),
        end.state,
        due_us if end.state is DeliveryState.DEFERRED else None,
        end.in_doubt_hop,
        end.delay_notified,
        *(encode_outcome(end) or ()),
    )
