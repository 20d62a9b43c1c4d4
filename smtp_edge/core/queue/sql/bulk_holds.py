"""SQL that holds or releases a page of the whole queue without reading its messages.

Most of a long queue waits for the same few reasons, so the new record is computed once for all rows that have the same
old one. This is a shortcut for `maintain.apply`, to which it leaves every delivery that it does not simply change.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass

from smtp_edge.config.own_classes import EVENTS_CLASS
from smtp_edge.core.queue.entry import HistoryNote, Key
from smtp_edge.core.queue.search.selection import SearchPosition, Selection
from smtp_edge.core.queue.sql.schema.connection import Connection
from smtp_edge.core.queue.sql.schema.note_rows import build_note_row
from smtp_edge.core.queue.sql.schema.rows import CLAIMED, HELD, QUEUED, Row, match_keys, split_rows
from smtp_edge.core.queue.sql.schema.totals import SECOND_US, TotalsChange, TotalsChanges
from smtp_edge.core.queue.sql.schema.wait_rows import RECORD_NAMES, SET_WAIT, UNREADABLE, decode_record, encode_wait
from smtp_edge.core.queue.sql.search import build_window
from smtp_edge.core.queue.sql.writing.insert import INSERT_NOTE, insert_all
from smtp_edge.core.queue.wait import Wait

ChangeHolds = Callable[[Wait], Wait | None]
"""Returns a record with other holds, or None if the delivery is to be left alone."""


@dataclass(frozen=True, slots=True)
class ChangedHolds:
    """What `change_holds` has done with one page."""

    changed: Sequence[Key]
    left: Sequence[Key]
    """The other deliveries of the page, such as claimed ones and delivery events."""
    after: SearchPosition | None
    """The position after which the next page begins, or None on the last page."""


def change_holds(
    connection: Connection,
    totals: TotalsChanges,
    change: ChangeHolds,
    note: HistoryNote,
    after: SearchPosition,
    limit: int,
    spared: Container[str],
) -> ChangedHolds:
    """Change the holds of the next `limit` unfinished deliveries, except those of the messages in `spared`."""
    window = build_window(connection, Selection(), after)
    where, values = Selection().where()
    rows = connection.execute(
        f"SELECT queue_id, copy, received_at, {RECORD_NAMES} FROM delivery d"
        f" WHERE {window.condition} AND {where} ORDER BY d.queue_id, d.copy LIMIT ?",
        (*window.values, *values, limit),
    ).fetchall()
    by_record = defaultdict[tuple[object, ...], list[Row]](list)
    for row in rows:
        if row[0] not in spared:
            by_record[tuple(row[3:])].append(row)
    changed = sorted(key for alike in by_record.values() for key in _change_alike(connection, totals, change, alike))
    columns = {copy: build_note_row("", note, copy)[1:] for copy in {copy for _, copy in changed}}
    insert_all(connection, INSERT_NOTE, [(queue_id, *columns[copy]) for queue_id, copy in changed])
    left = sorted({(row[0], row[1]) for row in rows}.difference(changed))
    return ChangedHolds(changed, left, SearchPosition(*rows[-1][:2]) if len(rows) == limit else window.after)


def _change_alike(connection: Connection, totals: TotalsChanges, change: ChangeHolds, rows: Sequence[Row]) -> list[Key]:
    """Change deliveries that have the same record, and return their keys. The list is empty if they are left alone."""
    record = rows[0][3:]
    before, class_id, *_ = record
    if before == CLAIMED or class_id == EVENTS_CLASS:
        return []
    try:
        wait = change(decode_record(*record))
    except UNREADABLE:
        return []
    if wait is None:
        return []
    state = HELD if wait.holds else QUEUED
    keys = [(row[0], row[1]) for row in rows]
    for some in split_rows(keys):
        condition, values = match_keys(some)
        connection.execute(
            f"UPDATE delivery SET state = ?, due_at = NULL, token = token + 1, {SET_WAIT} WHERE {condition}",
            (state, *encode_wait(wait), *values),
        )
    seconds = Counter(row[2] // SECOND_US for row in rows)
    totals.deliveries += [TotalsChange(class_id, at * SECOND_US, before, state, count) for at, count in seconds.items()]
    return keys
