"""SQL that moves a dead node's mail into this node's PostgreSQL queue.

The nodes that are left share the mail: each takes the oldest messages that no other one is taking, some at a time. A
message moves whole, with its deliveries and history, in one transaction of the node that takes it. Its mail data stays
where it is, in tables that all nodes share, so that large messages take no longer. A node leaves the
messages whose policy excludes it.

A delivery that the dead node had claimed may have been sent. If it went to a node with a queue in this database, that
one has the token of the transfer, and the delivery ends here. Otherwise it is sent again, and its history says so.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

import psycopg

from router.policy import PolicyRefusal
from smtp_edge.core.queue.entry import DeliveryState, EndKind, HistoryNote, Key, KnownRequest, NoteFacts, to_us
from smtp_edge.core.queue.history_events import (
    AdoptionDetail,
    HistoryEvent,
)
from smtp_edge.core.queue.sql.schema.connection import Connection
from smtp_edge.core.queue.sql.schema.large_rows import IS_LARGE_ROW
from smtp_edge.core.queue.sql.schema.note_rows import NOTE_COLUMNS, TEXT_COLUMNS, encode_facts
from smtp_edge.core.queue.sql.schema.rows import (
    CLAIMED,
    DEFERRED,
    DELIVERY_DEFAULTS,
    DELIVERY_NAMES,
    FINAL_STATES,
    HELD,
    QUEUED,
    SCHEMA_VERSION,
    CorruptRow,
    decode_recipients,
    split_rows,
)
from smtp_edge.core.queue.sql.schema.totals import TotalsChanges
from smtp_edge.core.queue.sql.schema.wait_rows import upgrade_messages, write_ending
from smtp_edge.core.queue.sql.writing import requests
from smtp_edge.core.queue.sql.writing.changes import Change
from smtp_edge.core.queue.sql.writing.custody import read_custody
from smtp_edge.core.queue.sql.writing.insert import (
    ENTRY_COLUMNS,
    accept_key,
    add_note,
    release_older_keys,
)
from smtp_edge.core.queue.sql.writing.maintain import forget
from smtp_edge.core.queue.sql.writing.settle import finish_if_done
from smtp_edge.core.queue.wait_text import ADD_RESTORE_HOLD
from smtp_edge.features.postgres.connection import PostgresConnection, compute_lock_key
from smtp_edge.features.postgres.tables import quote

FACTS_IF_ANY = "to_jsonb(notes) ->> 'facts'"
"""SQL for the column `facts` of the rows `notes`, which the table of 0.14.0 lacks."""
STEP_COUNT = 1000
"""Most messages of a dead node that are taken over in one transaction. New mail is committed in between."""
QUEUES = """SELECT ARRAY(SELECT name FROM _smtpmesh.relay
 WHERE to_regclass(quote_ident(name) || '.entry') IS NOT NULL ORDER BY name)"""
"""SQL that lists the names of the nodes that have a queue in this database."""
DOUBTFUL = f"(state = '{CLAIMED}' OR in_doubt_hop != '')"
"""An SQL condition for the deliveries that their node may have sent already."""
type Cursor = psycopg.Cursor[tuple[Any, ...]]


@dataclass(frozen=True, slots=True)
class TakenOver:
    """The result of one transaction that moves a batch of a dead node's messages into this node's queue."""

    count: int = 0
    """The number of messages that were moved."""
    last: str = ""
    """The queue id after which the next batch of the takeover begins; empty if there was no message left."""
    refusal: PolicyRefusal | None = None
    """Why this node has left a message of the batch, if it has."""


@dataclass(frozen=True, slots=True)
class TakeOver(Change[TakenOver]):
    """Move some messages of the dead node `owner` into the queue of `heir`. Nothing moves if `owner` has come back."""

    owner: str
    heir: str
    after: str
    at: datetime
    refuse: Callable[[str, str | None], PolicyRefusal | None]
    """The heir's `OwnershipObserver.refuse_mail`."""
    pause_max: timedelta
    """The longest time until a moved delivery is due. The owner's clock may have been ahead."""

    def apply(self, connection: Connection, totals: TotalsChanges) -> TakenOver:
        """Move the next batch that this node may send, and end its deliveries that a peer has already received."""
        assert isinstance(connection, PostgresConnection)
        source = quote(self.owner)
        cursor = psycopg.Cursor(connection.raw)
        dead = cursor.execute(
            f"SELECT ({QUEUES}) FROM {source}.writer, {source}.queue_version v"
            " WHERE ended_by != '' AND v.version = %s FOR SHARE OF writer",
            (SCHEMA_VERSION,),
        ).fetchone()
        sizes = _pick(cursor, source, self.after) if dead is not None else {}
        if dead is None or not sizes:
            return TakenOver()
        (relays,) = dead
        last = max(sizes)
        refused = self._find_refused(cursor, source, list(sizes))
        refusal = next(iter(refused.values()), None)
        sizes = {queue_id: size for queue_id, size in sizes.items() if queue_id not in refused}
        if not sizes:
            return TakenOver(0, last, refusal)
        doubts = _find_doubts(cursor, source, list(sizes))
        # The heir has the history of a message that it once exported. Only one node can have the mail data.
        history = cursor.execute("SELECT queue_id FROM entry WHERE queue_id = ANY(%s)", (list(sizes),)).fetchall()
        for some in split_rows([queue_id for (queue_id,) in history]):
            forget(connection, totals, some)
        keys = f"SELECT accept_key, document FROM {source}.entry WHERE queue_id = ANY(%s) AND accept_key IS NOT NULL"
        release_older_keys(connection, dict(cursor.execute(keys, (list(sizes),)).fetchall()))
        self._move(cursor, source, list(sizes))
        for class_id, received_us, state in cursor:
            totals.add(class_id, received_us, "", state)
        upgrade_messages(connection, list(sizes))
        totals.entries += len(sizes)
        totals.bytes_stored += sum(sizes.values())
        large = f"SELECT size_bytes FROM entry WHERE queue_id = ANY(%s) AND {IS_LARGE_ROW}"
        totals.large_bytes += sum(size_bytes for (size_bytes,) in cursor.execute(large, (list(sizes),)))
        for key, relay in _find_transferred(cursor, doubts, relays).items():
            _end(connection, totals, key, relay, self.at)
        return TakenOver(len(sizes), last, refusal)

    def _find_refused(self, cursor: Cursor, source: str, queue_ids: list[str]) -> dict[str, PolicyRefusal]:
        """Return the messages whose policy excludes the heir. The table of release 0.1.0 lacks that column."""
        rows = cursor.execute(
            f"SELECT class_id, to_jsonb(d) ->> 'policy', array_agg(queue_id) FROM {source}.delivery d"
            " WHERE queue_id = ANY(%s) AND state != ALL(%s) GROUP BY 1, 2",
            (queue_ids, [str(state) for state in FINAL_STATES]),
        )
        verdicts = [(self.refuse(class_id, policy), some) for class_id, policy, some in rows]
        return {queue_id: refusal for refusal, some in verdicts if refusal is not None for queue_id in some}

    def _move(self, cursor: Cursor, source: str, queue_ids: list[str]) -> None:
        """Move the messages with one statement, which returns the class, time and state of each delivery.

        Claims are released as at the start of a node. If this queue still has an entry with the same transfer key,
        the moved entry loses its key.
        """
        known = "EXISTS (SELECT 1 FROM entry e WHERE e.accept_key = m.accept_key)"
        entry = {"accept_key": f"CASE WHEN NOT {known} THEN accept_key END"}
        later = f"CASE WHEN due_at > %(at)s THEN '{DEFERRED}' ELSE '{QUEUED}' END"
        delivery = {
            "state": f"CASE WHEN state = '{CLAIMED}' THEN {later} ELSE state END",
            "due_at": f"CASE WHEN state = '{CLAIMED}' AND due_at <= %(at)s THEN NULL"
            " WHEN due_at > %(latest)s THEN %(latest)s ELSE due_at END",
            "token": "token + 1",
            "claimed_by": "''",
        }
        delivery |= {  # the tables of earlier releases lack these columns
            name: f"coalesce((to_jsonb(deliveries) ->> '{name}')::{'text' if default == '' else 'int8'}, {default!r})"
            for name, default in DELIVERY_DEFAULTS.items()
        }
        cursor.execute(
            f"""WITH entries AS (DELETE FROM {source}.entry WHERE queue_id = ANY(%(ids)s) RETURNING *),
            notes AS (DELETE FROM {source}.note WHERE queue_id = ANY(%(ids)s) RETURNING *),
            deliveries AS (DELETE FROM {source}.delivery WHERE queue_id = ANY(%(ids)s) RETURNING *),
            a AS ({build_insert("entry", ENTRY_COLUMNS, "entries m", **entry)}),
            b AS ({build_insert("note", NOTE_COLUMNS, "notes ORDER BY rowid", facts=FACTS_IF_ANY)}),
            c AS (INSERT INTO note ({NOTE_COLUMNS}) SELECT queue_id, %(at)s, 'adopted', '', '',
                %(from)s || CASE WHEN queue_id IN (SELECT queue_id FROM deliveries WHERE {DOUBTFUL})
                    THEN ', which may have sent it' ELSE '' END, %(facts)s
                FROM entries),
            d AS (INSERT INTO _smtpmesh.takeover AS t SELECT %(owner)s, %(heir)s, count(*) FROM entries
                ON CONFLICT (name, heir) DO UPDATE SET messages = t.messages + excluded.messages)
            {build_insert("delivery", DELIVERY_NAMES, "deliveries", **delivery)}
            RETURNING class_id, received_at, state""",
            {
                "ids": queue_ids,
                "at": to_us(self.at),
                "latest": to_us(self.at + self.pause_max),
                "from": str(AdoptionDetail(self.owner)),
                "facts": encode_facts(NoteFacts(former_owner=self.owner)),
                "owner": self.owner,
                "heir": self.heir,
            },
        )


def build_insert(table: str, columns: str, source: str, **changed: str) -> str:
    """Build a statement that copies the rows of `source` into a table. `changed` gives SQL for columns that differ."""
    chosen = ", ".join(changed.get(name, name) for name in columns.split(", "))
    return f"INSERT INTO {table} ({columns}) SELECT {chosen} FROM {source}"


def _pick(cursor: Cursor, source: str, after: str) -> dict[str, int]:
    """Lock the oldest undelivered messages that no other node is taking, and return their sizes by queue id."""
    rows = cursor.execute(
        f"SELECT queue_id, size_bytes FROM {source}.entry WHERE finished_at IS NULL AND queue_id > %s"
        " ORDER BY queue_id LIMIT %s FOR UPDATE SKIP LOCKED",
        (after, STEP_COUNT),
    )
    return dict(rows.fetchall())


def _find_doubts(cursor: Cursor, source: str, queue_ids: list[str]) -> dict[str, Key]:
    """Return the deliveries that may have been sent, by the key under which a peer would have stored them."""
    rows = cursor.execute(
        f"SELECT queue_id, copy, transfer_token, recipients FROM {source}.delivery"
        f" WHERE queue_id = ANY(%s) AND {DOUBTFUL}",
        (queue_ids,),
    )
    doubts: dict[str, Key] = {}
    for queue_id, copy, token, recipients in rows:
        try:
            doubts[accept_key(token, decode_recipients(recipients))] = queue_id, copy
        except CorruptRow:  # counted and logged when it is claimed
            continue
    return doubts


def _find_transferred(cursor: Cursor, doubts: Mapping[str, Key], relays: Sequence[str]) -> dict[Key, str]:
    """Return the deliveries in `doubts` that another node has received, each with a sentence that says where.

    Another node's entry counts only if it has passed more nodes than the dead node's (see `writing.custody`). Otherwise
    two nodes could each drop the message in favour of the other.
    """
    transferred: dict[Key, str] = {}
    for name, queue_id, key, document in _find_accepted(cursor, relays, list(doubts)):
        own_id, _ = doubts[key]
        own = cursor.execute("SELECT document FROM entry WHERE queue_id = %s", (own_id,)).fetchone()
        if own is not None and read_custody(document).relays > read_custody(own[0]).relays:
            transferred[doubts[key]] = f"{name} has it as {queue_id}"
    return transferred


def find_received(connection: Connection, transfers: Mapping[str, int]) -> dict[str, str]:
    """Return those of the given transfers that any node of this database has received, with their queue ids there.

    All queues are read in one statement, so that a message is not missed while it moves between them.
    """
    assert isinstance(connection, PostgresConnection)
    rows = _find_accepted(psycopg.Cursor(connection.raw), connection.execute(QUEUES).fetchone()[0], list(transfers))
    return {
        key: f"{queue_id} by {name}"
        for name, queue_id, key, document in rows
        if read_custody(document).relays > transfers[key]
    }


def _find_accepted(cursor: Cursor, relays: Sequence[str], keys: list[str]) -> list[tuple[Any, ...]]:
    """Return the node, queue id, key and document of each entry that has one of these transfer keys."""
    selects = [
        f"SELECT '{name}', queue_id, accept_key, document FROM {quote(name)}.entry WHERE accept_key = ANY(%(keys)s)"
        for name in relays
    ]
    return cursor.execute(" UNION ALL ".join(selects), {"keys": keys}).fetchall() if keys and relays else []


def find_request(connection: Connection, key_digest: str) -> KnownRequest | None:
    """Return the HTTP request with this key from the queue of any node, because a takeover moves the key."""
    tables = [f"{quote(name)}.entry" for name in connection.execute(QUEUES).fetchone()[0]]
    return requests.find_request(connection, key_digest, tables)


def find_owner(connection: Connection, queue_id: str) -> str:
    """Return the node that has a message, given by queue id or origin, or an empty string if no node has it."""
    for name in connection.execute(QUEUES).fetchone()[0]:
        where = f"FROM {quote(name)}.entry WHERE queue_id = ? OR origin = ?"
        if connection.execute(f"SELECT 1 {where}", (queue_id, queue_id)).fetchone():
            return str(name)
    return ""


def _end(connection: Connection, totals: TotalsChanges, key: Key, reason: str, at: datetime) -> None:
    """End a delivery as relayed, because another node has received it."""
    condition = "queue_id = ? AND copy = ?"
    class_id, received_us, state = connection.execute(
        f"SELECT class_id, received_at, state FROM delivery WHERE {condition}", key
    ).fetchone()
    after = DeliveryState.RELAYED.value
    connection.execute(
        f"UPDATE delivery SET state = ?, due_at = NULL, in_doubt_hop = '', ending = ? WHERE {condition}",
        (after, write_ending(EndKind.PASSED, to_us(at)), *key),
    )
    totals.add(class_id, received_us, state, after)
    queue_id, copy = key
    add_note(connection, queue_id, HistoryNote(at, HistoryEvent.RELAYED, detail=reason), copy)
    finish_if_done(connection, totals, queue_id, at)


# -- a restored database -----------------------------------------------------------------------------------------------


def hold_stopped(connection: Connection, _totals: TotalsChanges, own_name: str, note: HistoryNote) -> int:
    """Hold the mail of all other nodes that are not running, and return the number of deliveries.

    After a restore, the first node that starts would otherwise take over the mail of the others and send it again.
    """
    count = 0
    try_lock = "SELECT pg_try_advisory_xact_lock(?)"
    for name in connection.execute(QUEUES).fetchone()[0]:
        if name == own_name or not connection.execute(try_lock, (compute_lock_key(name),)).fetchone()[0]:
            continue
        schema = quote(name)
        # If the node has only lost its connection, this makes it read its queue again when it comes back.
        connection.execute(f"UPDATE {schema}.writer SET ended_by = ? WHERE ended_by = ''", (own_name,))
        count += connection.execute(
            f"""WITH held AS (UPDATE {schema}.delivery SET state = '{HELD}', token = token + 1, claimed_by = '',
                due_at = NULL, {ADD_RESTORE_HOLD}
                WHERE state IN ('{QUEUED}', '{CLAIMED}', '{DEFERRED}', '{HELD}') RETURNING queue_id)
            INSERT INTO {schema}.note ({TEXT_COLUMNS}) SELECT queue_id, ?, ?, '', '', ? FROM held""",
            (to_us(note.at), str(note.event), note.detail),
        ).rowcount
    return count
