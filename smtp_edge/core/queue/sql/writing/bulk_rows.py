"""Prepares the rows for bulk SQL statements, which store many new messages or many outcomes of attempts at once.

Every statement has to wait for the GIL again, and with PostgreSQL for a round trip. A batch needs only a few bulk
statements, however many messages it has. The statements are in the modules `bulk_sql`, and have the effect
of `insert.put` and `settle.settle`. The changes of one batch were submitted concurrently, so any order is valid.
"""

from collections.abc import Iterable, Sequence
from typing import Any

from smtp_edge.core.queue.entry import Claim, DeliveryState, Key, NewEntry, Settlement, Stored, to_us
from smtp_edge.core.queue.event_entries import join_events
from smtp_edge.core.queue.sql.schema.connection import Connection
from smtp_edge.core.queue.sql.schema.note_rows import build_note_row
from smtp_edge.core.queue.sql.schema.rows import CLAIMED, Row
from smtp_edge.core.queue.sql.schema.totals import TotalsChanges
from smtp_edge.core.queue.sql.schema.wait_rows import WAIT_NAMES, encode_end, encode_outcome
from smtp_edge.core.queue.sql.writing.changes import Put, Settle
from smtp_edge.core.queue.sql.writing.group_commit import Job, JobResult
from smtp_edge.core.queue.sql.writing.insert import NewRows, accept_key, find_transfers
from smtp_edge.core.queue.sql.writing.settle import log_stale

SMALL_BYTES = 256 * 1024
"""Larger messages are left out of bulk inserts, because the database copies all their mail data at once."""
_REPLACED = ("state", "due_at", "in_doubt_hop", "delay_notified", "ending", *WAIT_NAMES)
END_COLUMNS = ", ".join(("queue_id", "copy", "token", "last_hop", "attempts", *_REPLACED))
SET_END = ", ".join(f"{name} = s.{name}" for name in _REPLACED) + (
    ", claimed_by = '', attempts = d.attempts + s.attempts, last_hop = coalesce(nullif(s.last_hop, ''), d.last_hop)"
)
"""The SQL assignments that apply a row `s` with `END_COLUMNS` to a delivery `d`."""
Done = dict[Job[Any], JobResult]


def add_puts(connection: Connection, batch: Sequence[Job[Any]], rows: NewRows) -> Done:
    """Add the small new messages of a batch to `rows`, and return the result of each job that stores one.

    A message from a peer whose transfer key is already known is left out: `insert.put` decides whether it is a repeat.
    """
    puts = {job: job.change for job in batch if isinstance(job.change, Put) and _is_small(job.change.new)}
    keys: dict[Job[Any], str] = {}
    for job, put in puts.items():
        if put.accept_token:
            keys[job] = accept_key(put.accept_token, put.new.entry.envelope.recipients)
    in_use = set(find_transfers(connection, list(keys.values()))) if keys else set()
    done: Done = {}
    for job, put in puts.items():
        key = keys.get(job)
        totals = TotalsChanges()
        if key in in_use:
            continue
        if key is not None:
            in_use.add(key)
        done[job] = JobResult(job, Stored(rows.add(totals, put.new, key, put.incarnation, to_us(put.at))), totals)
    return done


def count_outcomes(batch: Sequence[Job[Any]]) -> int:
    """Return how many outcomes of attempts a batch records."""
    count = 0
    for job in batch:
        if isinstance(job.change, Settle):
            count += len(job.change.settlements)
    return count


class EndSet:
    """The outcomes of attempts in a batch that can be recorded in bulk, because they only end or defer a delivery.

    Each concerns a different delivery. The reports of those whose claim is current are added to `new_rows`.
    """

    def __init__(self, batch: Sequence[Job[Any]], new_rows: NewRows) -> None:
        self._new_rows = new_rows
        self.incarnation = ""
        self.at_us = 0
        self.rows: list[Row] = []
        """One row with `END_COLUMNS` for each settlement."""
        self._keys: set[Key] = set()
        self._changes: list[tuple[Settle, list[Claim], TotalsChanges]] = []
        self._done: Done = {}
        self._final: dict[str, TotalsChanges] = {}
        for job in batch:
            if isinstance(job.change, Settle) and all(map(_is_plain, job.change.settlements)):
                self._add(job, job.change)

    def _add(self, job: Job[Any], change: Settle) -> None:
        """Take a job into the set, unless it concerns a delivery that the set or the job itself has twice."""
        claims: list[Claim] = []
        totals = TotalsChanges()
        keys = {(end.queue_id, end.copy) for end in change.settlements}
        if len(keys) == len(change.settlements) and self._keys.isdisjoint(keys):
            self.incarnation = change.incarnation
            self.at_us = to_us(change.at)
            self.rows += [_build_end_row(end, self.at_us) for end in change.settlements]
            self._keys |= keys
            self._changes.append((change, claims, totals))
            self._done[job] = JobResult(job, claims, totals)

    def note_current(self, current: Iterable[Row]) -> tuple[list[Row], list[str]]:
        """Update the totals for the deliveries that the bulk UPDATE has changed, and log the other outcomes as stale.

        `current` has the queue id, copy number, class and time of receipt of each changed delivery. Returns the history
        rows to insert, and the queue ids of the messages that may now be finished.
        """
        rows_by_key = {(queue_id, copy): rest for queue_id, copy, *rest in current}
        notes: list[Row] = []
        for change, claims, totals in self._changes:
            reports: list[NewEntry] = []
            for end in change.settlements:
                row = rows_by_key.get((end.queue_id, end.copy))
                if row is None:
                    log_stale(end)
                    continue
                class_id, received_us = row
                totals.add(class_id, received_us, CLAIMED, end.state.value)
                notes += [build_note_row(end.queue_id, note, end.copy) for note in end.notes]
                reports += end.reports
                if end.state.final:
                    self._final[end.queue_id] = totals
            for report, count in join_events(reports):
                claims.extend(self._new_rows.add(totals, report, None, change.reports_by, self.at_us))
                if count > 1:
                    totals.joined.append((to_us(report.entry.received_at), count - 1))
        return notes, list(self._final)

    def conclude(self, finished: Iterable[Row]) -> Done:
        """Update the totals for the messages that are now finished, and return the results of all jobs.

        `finished` has the queue id, size and spool file of each such message.
        """
        for queue_id, size_bytes, spool in finished:
            self._final[queue_id].finish_entry(size_bytes, spool)
        return self._done


def _is_small(new: NewEntry) -> bool:
    return len(new.entry.data.inline or b"") <= SMALL_BYTES


def _is_plain(end: Settlement) -> bool:
    """Return True if a settlement only ends or defers a whole delivery, so that a bulk statement can record it."""
    ends = end.state.final or (end.state is DeliveryState.DEFERRED and end.wait is not None)
    keeps_place = not end.class_id and end.lane is None
    return ends and keeps_place and end.recipients is None and all(map(_is_small, end.reports))


def _build_end_row(end: Settlement, at_us: int) -> Row:
    """Return the values of `END_COLUMNS` for a settlement."""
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
        encode_end(end, at_us),
        *(encode_outcome(end) or ()),
    )
