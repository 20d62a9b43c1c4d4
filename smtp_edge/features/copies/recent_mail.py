"""SQL that loads only recent mail, in the usual turns, while older mail may have been taken over by another node.

The queue's indexes cannot skip the older mail, so each search would read all of it. Instead, the temporary table
`recent` lists the waiting deliveries from a queue id on. Triggers keep it up to date, and it has the indexes that
`pick` needs. It exists only while mail is in doubt.
"""

from datetime import datetime

from smtp_edge.core.queue.entry import Claim
from smtp_edge.core.queue.fair_share import FairShare
from smtp_edge.core.queue.sql.claim import Claimant, claim
from smtp_edge.core.queue.sql.pick import SearchMarks, pick
from smtp_edge.core.queue.sql.schema.connection import Connection
from smtp_edge.core.queue.sql.schema.rows import DEFERRED, QUEUED
from smtp_edge.core.queue.sql.schema.totals import TotalsChanges

AFTER_ALL_IDS = "~"
_COLUMNS = "queue_id, copy, state, priority, class_id, lane, received_at, due_at, attempts, reason"
_COPY = f"INSERT INTO recent SELECT {_COLUMNS} FROM main.delivery WHERE state IN ('{QUEUED}', '{DEFERRED}')"
_ADD = f"{_COPY} AND queue_id = NEW.queue_id AND copy = NEW.copy AND NEW.queue_id >= (SELECT first_id FROM recent_from)"
_REMOVE = "DELETE FROM recent WHERE queue_id = OLD.queue_id AND copy = OLD.copy"
_TRIGGERS = {"INSERT": _ADD, "UPDATE": f"{_REMOVE}; {_ADD}", "DELETE": _REMOVE}
_SCHEMA = (
    "CREATE TEMP TABLE recent_from (first_id TEXT NOT NULL)",
    f"INSERT INTO recent_from VALUES ('{AFTER_ALL_IDS}')",
    f"CREATE TEMP TABLE recent ({_COLUMNS}, PRIMARY KEY (queue_id, copy)) WITHOUT ROWID",
    f"CREATE INDEX recent_lane_queued ON recent (priority, class_id, lane, received_at) WHERE state = '{QUEUED}'",
    f"CREATE INDEX recent_lane_due ON recent (priority, class_id, lane, due_at) WHERE state = '{DEFERRED}'",
    f"CREATE INDEX recent_class_due ON recent (class_id, due_at) WHERE state = '{DEFERRED}'",
    f"CREATE INDEX recent_due ON recent (due_at) WHERE state = '{DEFERRED}'",
    *(
        f"CREATE TEMP TRIGGER recent_{event} AFTER {event} ON main.delivery BEGIN {steps}; END"
        for event, steps in _TRIGGERS.items()
    ),
)


def claim_recent(
    connection: Connection,
    totals: TotalsChanges,
    first_id: str,
    limit: int,
    at: datetime,
    shares: FairShare | None,
    by: Claimant,
    marks: SearchMarks,
) -> list[Claim]:
    """Claim the deliveries whose turn it is, among those whose queue id is `first_id` or later."""
    _list_from(connection, first_id)
    return claim(connection, totals, pick(connection, limit, at, shares, marks, "recent"), at, by)


def forget_recent(connection: Connection, _totals: TotalsChanges) -> None:
    """Drop the list of recent mail, if there is one."""
    for event in _TRIGGERS:
        connection.execute(f"DROP TRIGGER IF EXISTS temp.recent_{event}")
    connection.execute("DROP TABLE IF EXISTS temp.recent")
    connection.execute("DROP TABLE IF EXISTS temp.recent_from")


def _list_from(connection: Connection, first_id: str) -> None:
    """Let the list begin at a queue id. This reads only the deliveries between that id and the former beginning."""
    if not connection.execute("SELECT 1 FROM sqlite_temp_master WHERE name = 'recent'").fetchall():
        for statement in _SCHEMA:
            connection.execute(statement)
    ((former_id,),) = connection.execute("SELECT first_id FROM recent_from").fetchall()
    if first_id != former_id:
        connection.execute(f"{_COPY} AND queue_id >= ? AND queue_id < ?", (first_id, former_id))
        connection.execute("DELETE FROM recent WHERE queue_id < ?", (first_id,))
        connection.execute("UPDATE recent_from SET first_id = ?", (first_id,))
