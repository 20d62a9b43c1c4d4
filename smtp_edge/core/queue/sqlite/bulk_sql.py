"""Bulk SQL for SQLite, which stores many messages or outcomes of attempts with few statements (`bulk_rows`).

Rows are passed as one JSON array, so that a statement is compiled once. Results are returned as one JSON array too,
because the thread has to wait for the GIL again after each row that it fetches.
"""

import json
import sqlite3
from collections.abc import Sequence
from typing import Any

from smtp_edge.core.queue.sql.schema.rows import CLAIMED, Row, build_end_test, to_json
from smtp_edge.core.queue.sql.writing.bulk_rows import END_COLUMNS, SET_END, Done, EndSet, add_puts, count_outcomes
from smtp_edge.core.queue.sql.writing.group_commit import Job
from smtp_edge.core.queue.sql.writing.insert import INSERT_NOTE, NewRows, insert_all

COUNT_MIN = 2
"""The fewest outcomes in a batch for which bulk statements are faster than recording them one by one."""

_FIELDS = ", ".join(
    f"json_extract(value, '$[{index}]') AS {name}" for index, name in enumerate(END_COLUMNS.split(", "))
)
_ENDS = f"(SELECT {_FIELDS} FROM json_each(?)) s"
_IS_CURRENT = f"""d.queue_id = s.queue_id AND d.copy = s.copy
 AND d.token = s.token AND d.claimed_by = ? AND +d.state = '{CLAIMED}'"""
"""An SQL condition for a claim that is still current. The unary plus makes SQLite use the primary key."""
_LISTED = "IN (SELECT value FROM json_each(?))"

_FIND_CURRENT = f"""SELECT json_group_array(json_array(d.queue_id, d.copy, d.class_id, d.received_at))
 FROM {_ENDS} CROSS JOIN delivery d WHERE {_IS_CURRENT}"""
_SETTLE = f"""UPDATE delivery AS d SET {SET_END}
 FROM {_ENDS} WHERE {_IS_CURRENT}"""
_FIND_FINISHED = f"""SELECT json_group_array(json_array(queue_id, size_bytes, spool)) FROM entry e
 WHERE queue_id {_LISTED} AND finished_at IS NULL AND {build_end_test(is_sqlite=True)}"""


def apply_sets(connection: sqlite3.Connection, batch: Sequence[Job[Any]]) -> Done:
    """Apply those changes of a batch that bulk statements can handle, and return the result of each."""
    rows = NewRows()
    done = add_puts(connection, batch, rows)
    if count_outcomes(batch) >= COUNT_MIN:
        ends = EndSet(batch, rows)
        if ends.rows:
            done |= _settle(connection, ends)
    rows.insert(connection)
    return done


def _settle(connection: sqlite3.Connection, ends: EndSet) -> Done:
    """Record a set of outcomes with their history, and delete the mail data of the messages that are now finished."""
    values = to_json(ends.rows), ends.incarnation
    notes, final = ends.note_current(_select(connection, _FIND_CURRENT, *values))
    connection.execute(_SETTLE, values)
    insert_all(connection, INSERT_NOTE, notes)
    finished = _select(connection, _FIND_FINISHED, to_json(final))
    ids = to_json([row[0] for row in finished])
    connection.execute(f"DELETE FROM body WHERE queue_id {_LISTED}", (ids,))
    connection.execute(f"UPDATE entry SET finished_at = ?, spool = NULL WHERE queue_id {_LISTED}", (ends.at_us, ids))
    return ends.conclude(finished)


def _select(connection: sqlite3.Connection, query: str, *values: str) -> list[Row]:
    rows: list[Row] = json.loads(connection.execute(query, values).fetchone()[0])
    return rows
