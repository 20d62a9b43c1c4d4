"""Bulk SQL for PostgreSQL, which stores many messages or outcomes of attempts with few statements (`bulk_rows`).

Rows are sent as one JSON array, so that the statements never change and are planned once.
"""

from collections.abc import Sequence
from typing import Any

import psycopg
from psycopg.types.json import Jsonb

from smtp_edge.core.queue.sql.schema.connection import Result
from smtp_edge.core.queue.sql.schema.note_rows import NOTE_COLUMNS
from smtp_edge.core.queue.sql.schema.rows import CLAIMED, DELIVERY_NAMES, DELIVERY_TYPES, build_end_test, to_json
from smtp_edge.core.queue.sql.schema.totals import TotalsChanges
from smtp_edge.core.queue.sql.writing import history
from smtp_edge.core.queue.sql.writing.bulk_rows import END_COLUMNS, SET_END, Done, EndSet, add_puts
from smtp_edge.core.queue.sql.writing.changes import RecordHistory
from smtp_edge.core.queue.sql.writing.group_commit import Job, JobResult
from smtp_edge.core.queue.sql.writing.insert import ENTRY_COLUMNS, NewRows
from smtp_edge.features.postgres.connection import PostgresConnection

TYPES = {"at": int, "size_bytes": int, **DELIVERY_TYPES}
"""The types of columns. Others are text, apart from the times whose names end in `_at`."""


def _select(columns: str, rows: str) -> str:
    """Build a query that returns the rows of the JSON parameter `rows` with the given columns."""

    def type_of(name: str) -> str:
        return "int8" if name.endswith("_at") else {bool: "bool", int: "int8"}.get(TYPES.get(name, str), "text")

    fields = (f"(r->>{index})::{type_of(name)} AS {name}" for index, name in enumerate(columns.split(", ")))
    return f"SELECT {', '.join(fields)} FROM jsonb_array_elements(%({rows})s) r"


_ENTRIES = f"INSERT INTO entry ({ENTRY_COLUMNS}) {_select(ENTRY_COLUMNS, 'entries')}"
_DELIVERIES = f"INSERT INTO delivery ({DELIVERY_NAMES}) {_select(DELIVERY_NAMES, 'deliveries')}"
_NOTES = f"INSERT INTO note ({NOTE_COLUMNS}) {_select(NOTE_COLUMNS, 'notes')}"
_RECORD = f"""WITH e AS (
  INSERT INTO entry ({history.ENTRY_COLUMNS}) {_select(history.ENTRY_COLUMNS, "entries")}
 ), d AS (
  INSERT INTO delivery ({history.FIXED_COLUMNS}, {history.DELIVERY_COLUMNS})
  SELECT {history.FIXED_VALUES}, * FROM ({_select(history.DELIVERY_COLUMNS, "deliveries")}) s
 ) {_NOTES}"""
_PUT = f"""WITH e AS ({_ENTRIES}), d AS ({_DELIVERIES}) INSERT INTO body
 SELECT r->>0, (r->>1)::int8, substr(%(contents)b, (r->>2)::int, (r->>3)::int)
 FROM jsonb_array_elements(%(bodies)s) r"""
_SETTLE = f"""UPDATE delivery d SET {SET_END}
 FROM ({_select(END_COLUMNS, "ends")}) s
 WHERE d.ctid = (SELECT ctid FROM delivery WHERE queue_id = s.queue_id AND copy = s.copy)
  AND (d.token = s.token AND d.claimed_by = %(by)s AND d.state = '{CLAIMED}') IS TRUE
 RETURNING d.queue_id, d.copy, d.class_id, d.received_at"""
"""SQL that records the outcomes of several attempts and releases their claims.

`IS TRUE` hides a condition from the partial indexes, so that the primary key is used. Those indexes look empty to the
planner if the queue was empty when it was last analysed.
"""
_FINISH = f"""WITH n AS ({_NOTES}),
 finished AS (UPDATE entry e SET finished_at = %(at)s, spool = NULL
  WHERE queue_id = ANY(ARRAY(SELECT jsonb_array_elements_text(%(ids)s))) AND (finished_at IS NULL
   AND {build_end_test(is_sqlite=False)}) IS TRUE
  RETURNING queue_id, size_bytes),
 b AS (DELETE FROM body WHERE queue_id = ANY(ARRAY(SELECT queue_id FROM finished)))
 SELECT queue_id, size_bytes, (SELECT spool FROM entry WHERE queue_id = f.queue_id) FROM finished f"""
"""SQL that adds lines of history and finishes the messages that have no open delivery left.

It is the bulk form of `settle.finish_if_done`. Its last line sees the entries as they were before the update.
"""


def apply_sets(connection: PostgresConnection, batch: Sequence[Job[Any]]) -> Done:
    """Apply those changes of a batch that bulk statements can handle, and return the result of each."""
    rows = NewRows()
    done = add_puts(connection, batch, rows)
    ends = EndSet(batch, rows)
    for job in batch:
        if isinstance(job.change, RecordHistory):
            done[job] = JobResult(job, None, _record(connection, job.change))
    if ends.rows:
        done |= _settle(connection, ends)
    if rows.entries:
        _insert(connection, rows)
    return done


def _execute(connection: PostgresConnection, statement: str, **values: object) -> Result:
    """Execute a prepared statement. Values that are lists are sent as JSON."""
    sent = {name: Jsonb(value, to_json) if isinstance(value, list) else value for name, value in values.items()}
    return psycopg.Cursor(connection.raw).execute(statement, sent, prepare=True)


def _record(connection: PostgresConnection, change: RecordHistory) -> TotalsChanges:
    """Store the history of messages that were relayed without being queued, and return the changes of the totals."""
    totals = TotalsChanges()
    entries, deliveries, notes = history.prepare_history(connection, totals, change.relayed)
    _execute(connection, _RECORD, entries=entries, deliveries=deliveries, notes=notes)
    return totals


def _insert(connection: PostgresConnection, rows: NewRows) -> None:
    """Insert new messages with one statement. Their bodies are sent as one value, which the statement cuts up."""
    bodies = []
    contents = bytearray()
    for queue_id, header_bytes, content in rows.bodies:
        bodies.append((queue_id, header_bytes, len(contents) + 1, len(content)))
        contents += content
    _execute(connection, _PUT, entries=rows.entries, deliveries=rows.deliveries, bodies=bodies, contents=contents)


def _settle(connection: PostgresConnection, ends: EndSet) -> Done:
    """Record the outcomes whose claims are still valid, and finish the messages that have no open delivery left."""
    notes, final = ends.note_current(_execute(connection, _SETTLE, ends=ends.rows, by=ends.incarnation).fetchall())
    return ends.conclude(_execute(connection, _FINISH, notes=notes, ids=final, at=ends.at_us).fetchall())
