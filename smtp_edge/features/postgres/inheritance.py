"""SQL that moves the history of a node which is gone into this node's PostgreSQL queue.

The history is then searched, matched with providers' reports and pruned as this node's own. Like a takeover, a step
holds the row of the dead node's writer, so nothing moves once that node has come back.
"""

from dataclasses import dataclass

import psycopg

from smtp_edge.core.queue.entry import DeliveryState
from smtp_edge.core.queue.sql.finding.presence import INHERITED
from smtp_edge.core.queue.sql.finding.tallies import OUTAGE_LOG
from smtp_edge.core.queue.sql.schema.connection import Connection
from smtp_edge.core.queue.sql.schema.note_rows import NOTE_COLUMNS
from smtp_edge.core.queue.sql.schema.rows import DELIVERY_DEFAULTS, DELIVERY_NAMES, SCHEMA_VERSION, split_rows
from smtp_edge.core.queue.sql.schema.totals import TotalsChanges
from smtp_edge.core.queue.sql.writing.changes import Change
from smtp_edge.core.queue.sql.writing.insert import ENTRY_COLUMNS
from smtp_edge.core.queue.sql.writing.moved import count_moved
from smtp_edge.features.postgres.connection import PostgresConnection
from smtp_edge.features.postgres.tables import quote
from smtp_edge.features.postgres.takeover import FACTS_IF_ANY, Cursor, build_insert

STEP_COUNT = 500
"""The most messages, refusals and counts that one transaction moves. New mail is committed in between."""


@dataclass(frozen=True, slots=True)
class Inherit(Change[int]):
    """Move a part of the history of the dead node `owner`. The result is the number of moved items."""

    owner: str

    def apply(self, connection: Connection, totals: TotalsChanges) -> int:
        assert isinstance(connection, PostgresConnection)
        source = quote(self.owner)
        cursor = psycopg.Cursor(connection.raw)
        if cursor.execute("SELECT to_regclass(%s)", (f"{source}.writer",)).fetchone() == (None,):
            return 0
        dead = cursor.execute(
            f"SELECT to_regclass(%s) IS NOT NULL FROM {source}.writer, {source}.queue_version v"
            " WHERE ended_by != '' AND v.version = %s FOR SHARE OF writer",
            (f"{source}.presence", SCHEMA_VERSION),
        ).fetchone()
        if dead is None:
            return 0
        (has_finding_tables,) = dead
        count = _move_messages(connection, cursor, source, totals)
        if has_finding_tables:
            count = count or _move_rows(cursor, source, "refusal") or _move_counts(cursor, source)
            count = count or self._move_presence(cursor, source)
        return count

    def _move_presence(self, cursor: Cursor, source: str) -> int:
        """Record for which periods this node now has the owner's history, so that searches report no gap."""
        return cursor.execute(
            f"""WITH moved AS (DELETE FROM {source}.presence
                WHERE name = ANY(%(names)s) OR starts_with(node_id, %(mark)s) RETURNING *)
            INSERT INTO presence
            SELECT %(mark)s || replace(node_id, %(mark)s, ''), name, since_s, until_s FROM moved""",
            {"names": [self.owner, f"{self.owner}-1"], "mark": INHERITED},  # the queue of worker 1 has no number
        ).rowcount


def _move_messages(connection: Connection, cursor: Cursor, source: str, totals: TotalsChanges) -> int:
    """Move the newest finished messages, about which providers are most likely to report. Return their number.

    If this queue has a message with the same id, which was exported or imported, it keeps its own.
    """
    picked = cursor.execute(
        f"SELECT queue_id FROM {source}.entry WHERE finished_at IS NOT NULL"
        " ORDER BY finished_at DESC LIMIT %s FOR UPDATE SKIP LOCKED",
        (STEP_COUNT,),
    )
    queue_ids = [queue_id for (queue_id,) in picked]
    if not queue_ids:
        return 0
    known = cursor.execute("SELECT queue_id FROM entry WHERE queue_id = ANY(%s)", (queue_ids,)).fetchall()
    new = sorted(set(queue_ids).difference(queue_id for (queue_id,) in known))
    is_new = "WHERE queue_id = ANY(%(new)s)"
    key = "CASE WHEN NOT EXISTS (SELECT 1 FROM entry e WHERE e.accept_key = m.accept_key) THEN accept_key END"
    added = {  # the tables of earlier releases lack these columns
        name: f"coalesce((to_jsonb(d) ->> '{name}')::{'text' if default == '' else 'int8'}, {default!r})"
        for name, default in DELIVERY_DEFAULTS.items()
    }
    rows = cursor.execute(
        f"""WITH entries AS (DELETE FROM {source}.entry WHERE queue_id = ANY(%(ids)s) RETURNING *),
        notes AS (DELETE FROM {source}.note WHERE queue_id = ANY(%(ids)s) RETURNING *),
        deliveries AS (DELETE FROM {source}.delivery WHERE queue_id = ANY(%(ids)s) RETURNING *),
        a AS ({build_insert("entry", ENTRY_COLUMNS, f"entries m {is_new}", accept_key=key)}),
        b AS ({build_insert("note", NOTE_COLUMNS, f"notes {is_new} ORDER BY rowid", facts=FACTS_IF_ANY)})
        {build_insert("delivery", DELIVERY_NAMES, f"deliveries d {is_new}", **added)}
        RETURNING class_id, received_at, state""",
        {"ids": queue_ids, "new": new},
    ).fetchall()
    for class_id, received_us, state in rows:
        totals.add(class_id, received_us, "", state)
    totals.finished += len(new)
    if any(state == DeliveryState.FAILED for _, _, state in rows):
        for some in split_rows(new):
            count_moved(connection, totals, some)
    return len(queue_ids)


def _move_counts(cursor: Cursor, source: str) -> int:
    """Move the counts for reports. The outage log stays, because it says what the dead node itself has seen."""
    return _move_rows(cursor, source, "tally", f"NOT starts_with(part, '{OUTAGE_LOG}')")


def _move_rows(cursor: Cursor, source: str, table: str, condition: str = "true") -> int:
    """Move some rows of a table that refers to no other, and return their number."""
    some = f"SELECT ctid FROM {source}.{table} WHERE {condition} LIMIT {STEP_COUNT} FOR UPDATE SKIP LOCKED"
    row = cursor.execute(
        f"WITH moved AS (DELETE FROM {source}.{table} WHERE ctid = ANY(ARRAY({some})) RETURNING *),"
        f" added AS (INSERT INTO {table} SELECT * FROM moved ON CONFLICT DO NOTHING) SELECT count(*) FROM moved"
    ).fetchone()
    return int(row[0]) if row else 0
