"""Changes of a batch that PostgreSQL makes as a set: fresh mail, the ends of attempts, the history of passing mail.

Each statement costs a round trip to the server, and a turn at the interpreter's lock. A commit needs three, however
many messages it has. Their rows travel as one JSON array, so that the statements never change and are planned once.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import psycopg
from psycopg.types.json import Jsonb

from smtp_edge.queue.changes import Put, RecordHistory, Settle
from smtp_edge.queue.entry import FRESH_TOKEN, DeliveryState, Key, Settlement, Stored, claim_fresh
from smtp_edge.queue.group_commit import Job, JobResult
from smtp_edge.queue.postgres_connection import PostgresConnection
from smtp_edge.queue.sql_connection import Result
from smtp_edge.queue.sql_insert import (
    DELIVERY_COLUMNS,
    ENTRY_COLUMNS,
    NOTE_CHARACTERS_MAX,
    NOTE_COLUMNS,
    accept_key,
    build_delivery_row,
    build_entry_row,
    build_history_rows,
    build_note_row,
)
from smtp_edge.queue.sql_rows import CLAIMED, FINAL_STATES, Row, clean_text, encode_body, to_json, to_us
from smtp_edge.queue.sql_settle import log_stale
from smtp_edge.queue.totals import TotalsChanges

CHUNK_BYTES = 256 * 1024
"""Large mail data is stored in rows of this size, so that neither side needs memory for all of it."""
NUMBERS = ("at", "attempts", "copy", "token", "size_bytes")
"""Columns that are integers, besides the times that end in `_at`."""
END_COLUMNS = "queue_id, copy, token, state, in_doubt_hop, delay_notified, last_reply, last_hop, attempts, due_at"
_FINAL = ", ".join(f"'{state}'" for state in FINAL_STATES)
Done = dict[Job[Any], JobResult]
Ends = dict[Key, tuple[Job[Any], Settle, Settlement]]
"""Of different deliveries."""


def _select(columns: str, rows: str) -> str:
    """The query for the rows of a JSON parameter."""

    def type_of(name: str) -> str:
        return "bool" if name == "delay_notified" else "int8" if name in NUMBERS or name.endswith("_at") else "text"

    fields = (f"(r->>{index})::{type_of(name)} AS {name}" for index, name in enumerate(columns.split(", ")))
    return f"SELECT {', '.join(fields)} FROM jsonb_array_elements(%({rows})s) r"


_ENTRIES = f"INSERT INTO entry ({ENTRY_COLUMNS}) {_select(ENTRY_COLUMNS, 'entries')}"
_DELIVERIES = f"INSERT INTO delivery ({DELIVERY_COLUMNS}) {_select(DELIVERY_COLUMNS, 'deliveries')}"
_NOTES = f"INSERT INTO note ({NOTE_COLUMNS}) {_select(NOTE_COLUMNS, 'notes')}"
_RECORD = f"WITH e AS ({_ENTRIES}), d AS ({_DELIVERIES}) {_NOTES}"
_PUT = f"""WITH e AS ({_ENTRIES}), d AS ({_DELIVERIES}) INSERT INTO body
 SELECT r->>0, (r->>1)::int8, substr(%(contents)b, (r->>2)::int, (r->>3)::int)
 FROM jsonb_array_elements(%(bodies)s) r"""
_SETTLE = f"""UPDATE delivery d SET state = s.state, claimed_by = '', due_at = s.due_at, in_doubt_hop = s.in_doubt_hop,
  delay_notified = s.delay_notified, last_reply = s.last_reply, attempts = d.attempts + s.attempts,
  last_hop = coalesce(nullif(s.last_hop, ''), d.last_hop)
 FROM ({_select(END_COLUMNS, "ends")}) s
 WHERE d.ctid = (SELECT ctid FROM delivery WHERE queue_id = s.queue_id AND copy = s.copy)
  AND (d.token = s.token AND d.claimed_by = %(by)s AND d.state = '{CLAIMED}') IS TRUE
 RETURNING d.queue_id, d.copy, d.class_id, d.received_at, d.state"""
"""Here and below only the primary key can serve: `IS TRUE` hides a condition from the partial indexes, which look empty
to the planner whenever the queue was."""
_FINISH = f"""WITH n AS ({_NOTES}),
 finished AS (UPDATE entry e SET finished_at = %(at)s, spool = NULL
  WHERE queue_id = ANY(ARRAY(SELECT jsonb_array_elements_text(%(ids)s))) AND (finished_at IS NULL
   AND NOT EXISTS (SELECT 1 FROM delivery d WHERE d.queue_id = e.queue_id AND state NOT IN ({_FINAL}) OFFSET 0)) IS TRUE
  RETURNING queue_id, size_bytes),
 b AS (DELETE FROM body WHERE queue_id = ANY(ARRAY(SELECT queue_id FROM finished)))
 SELECT queue_id, size_bytes, (SELECT spool FROM entry WHERE queue_id = f.queue_id) FROM finished f"""
"""Adds notes, and does `sql_settle.finish_if_done`. Its last line sees the entries as they were before."""


class PostgresSets:
    """Stateless but for the folder of spool files."""

    def __init__(self, spool: Path) -> None:
        self._spool = spool

    def apply(self, connection: PostgresConnection, batch: Sequence[Job[Any]]) -> Done:
        """Make the changes that can be made together; the others are left."""
        done: Done = {}
        if puts := [(job, job.change) for job in batch if isinstance(job.change, Put) and _is_small(job.change)]:
            _put(connection, puts, done)
        ends: Ends = {}
        for job in batch:
            if isinstance(job.change, RecordHistory):
                done[job] = JobResult(job, None, _record(connection, job.change))
            elif isinstance(job.change, Settle) and (end := _find_plain_end(job.change)) is not None:
                ends.setdefault((end.queue_id, end.copy), (job, job.change, end))
        if ends:
            _settle(connection, ends, done)
        return done

    def store_files(self, connection: PostgresConnection, totals: Iterable[TotalsChanges]) -> None:
        """Store the spool files that new entries name, and delete those that are no longer needed."""
        totals = list(totals)
        if added := [name for item in totals for name in item.spooled]:
            _copy_chunks(connection, (row for name in added for row in self._read_chunks(name)))
        if removed := [name for item in totals for name in item.unlinked]:
            psycopg.Cursor(connection.raw).execute("DELETE FROM chunk WHERE spool = ANY(%s)", [removed])

    def _read_chunks(self, name: str) -> Iterator[Row]:
        with (self._spool / name).open("rb") as file:
            number = 0
            while chunk := file.read(CHUNK_BYTES):
                yield name, number, chunk
                number += 1


def _copy_chunks(connection: PostgresConnection, rows: Iterable[Row]) -> None:
    with psycopg.Cursor(connection.raw) as cursor, cursor.copy("COPY chunk FROM STDIN (FORMAT BINARY)") as copy:
        copy.set_types(("text", "int8", "bytea"))
        for row in rows:
            copy.write_row(row)


def _execute(connection: PostgresConnection, statement: str, **values: object) -> Result:
    """Lists become JSON."""
    sent = {name: Jsonb(value, to_json) if isinstance(value, list) else value for name, value in values.items()}
    return psycopg.Cursor(connection.raw).execute(statement, sent, prepare=True)


def _record(connection: PostgresConnection, change: RecordHistory) -> TotalsChanges:
    totals = TotalsChanges()
    entries, deliveries, notes = build_history_rows(totals, change.relayed)
    _execute(connection, _RECORD, entries=entries, deliveries=deliveries, notes=notes)
    return totals


def _is_small(put: Put) -> bool:
    """The mail data of a set is one value, which must stay far below the server's limit of 1 GB."""
    return len(put.new.entry.data.inline or b"") <= CHUNK_BYTES


def _put(connection: PostgresConnection, puts: Sequence[tuple[Job[Any], Put]], done: Done) -> None:
    """Do `sql_insert.put` for several entries at once."""
    keys = {
        job: accept_key(put.accept_token, put.new.entry.envelope.recipients) for job, put in puts if put.accept_token
    }
    known: dict[str, str] = {}
    if keys:
        rows = psycopg.Cursor(connection.raw).execute(
            "SELECT accept_key, queue_id FROM entry WHERE accept_key = ANY(%s)", [list(keys.values())]
        )
        known = dict(rows.fetchall())
    entries, bodies, deliveries, contents = [], [], [], bytearray()
    for job, put in puts:
        entry, totals, key = put.new.entry, TotalsChanges(), keys.get(job)
        if key in known:
            done[job] = JobResult(job, Stored(duplicate_of=known[key]), totals)
            continue
        if key is not None:
            known[key] = entry.queue_id
        entries.append(build_entry_row(entry, key=key, stored_us=to_us(put.at)))
        header_bytes, content = encode_body(entry.data)
        bodies.append((entry.queue_id, header_bytes, len(contents) + 1, len(content)))
        contents += content
        token = FRESH_TOKEN if put.incarnation else 0
        for delivery in put.new.deliveries:
            state = CLAIMED if put.incarnation else delivery.state.value
            deliveries.append(build_delivery_row(entry, delivery, state, token, put.incarnation))
            totals.add(delivery.class_id, to_us(entry.received_at), "", state)
        totals.add_entry(entry.data)
        done[job] = JobResult(job, Stored(claim_fresh(put.new)) if put.incarnation else Stored(), totals)
    _execute(connection, _PUT, entries=entries, deliveries=deliveries, bodies=bodies, contents=contents)


def _find_plain_end(change: Settle) -> Settlement | None:
    """The settlement of a change that does nothing but end or defer one delivery."""
    if len(change.settlements) != 1:
        return None
    (end,) = change.settlements
    plain = (
        (end.state.final or end.state is DeliveryState.DEFERRED)
        and not end.reports
        and not end.class_id
        and end.recipients is None
    )
    return end if plain else None


def _settle(connection: PostgresConnection, jobs: Ends, done: Done) -> None:
    """Do `sql_settle.settle` for several settlements at once."""
    ends = [end for _, _, end in jobs.values()]
    first = next(change for _, change, _ in jobs.values())
    rows = [
        (
            end.queue_id,
            end.copy,
            end.token,
            end.state.value,
            end.in_doubt_hop,
            end.delay_notified,
            clean_text(end.reply)[:NOTE_CHARACTERS_MAX],
            end.hop,
            int(end.attempted),
            to_us(end.next_attempt_at or change.at) if end.state is DeliveryState.DEFERRED else None,
        )
        for _, change, end in jobs.values()
    ]
    ended = _execute(connection, _SETTLE, ends=rows, by=first.incarnation)
    known = {(queue_id, copy): rest for queue_id, copy, *rest in ended.fetchall()}
    current = [end for end in ends if (end.queue_id, end.copy) in known]
    notes = [build_note_row(end.queue_id, note) for end in current for note in end.notes]
    over = [end.queue_id for end in current if end.state.final]
    entries = _execute(connection, _FINISH, notes=notes, ids=over, at=to_us(first.at))
    finished = {queue_id: rest for queue_id, *rest in entries.fetchall()}
    for key, (job, _, end) in jobs.items():
        totals = TotalsChanges()
        if key in known:
            class_id, received_us, state = known[key]
            totals.add(class_id, received_us, CLAIMED, state)
            if key[0] in finished:
                totals.finish_entry(*finished.pop(key[0]))
        else:
            log_stale(end)
        done[job] = JobResult(job, None, totals)
