"""Finds out which mail is on a simulated relay's disk.

It reads the database files directly, so that the checks of a simulation do not depend on the code that they check.
"""

import enum
import json
import sqlite3
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from smtp_edge.base.storage.spool import SPOOL
from smtp_edge.config.own_classes import EVENTS_CLASS
from smtp_edge.core.queue.entry import Claim, DeliveryState
from smtp_edge.core.queue.folder.layout import LOCK
from smtp_edge.core.queue.search.selection import FIRST, SearchPage, Selection
from smtp_edge.core.queue.sql.entry_reader import Outlines
from smtp_edge.core.queue.sql.peer_offers import FILE as OFFERS
from smtp_edge.core.queue.sql.schema.rows import FINAL_STATES
from smtp_edge.core.queue.sql.search import find
from smtp_edge.features.copies.kept_queue import FOLDER, SUFFIX
from smtp_edge.features.senders import journal
from smtp_edge.simulation.machine.disk import Disk
from smtp_edge.simulation.smtp.message import Parcel, read_bounced

UNFINISHED = tuple(state for state in DeliveryState if not state.final)
_FINAL = ", ".join(f"'{state}'" for state in FINAL_STATES)
_PIECES = "SELECT queue_id, content FROM piece ORDER BY queue_id, number"
VOLATILE = frozenset({f"queue/{LOCK}", f"queue/{OFFERS}", journal.FILE, journal.OLDER_FILE})
"""The files that a relay syncs late or never. A power cut affects them too, and the promises must still hold."""
FINAL_EVENTS = frozenset({"relayed", "delivered", "failed"})


class Content(enum.Enum):
    """What a disk has for a recipient: the message itself, its bounce, or its final delivery event."""

    MAIL = enum.auto()
    BOUNCE = enum.auto()
    EVENT = enum.auto()


@dataclass(frozen=True, slots=True)
class StoredParcel:
    """One recipient for which something waits on a disk. For an event, the name in `parcel` is the sender."""

    parcel: Parcel
    queue_id: str
    copy: int
    content: Content
    state: str = ""
    class_id: str = ""
    holds: tuple[str, ...] = ()
    """Who holds the delivery, as values of `Holder`, with the latest last."""
    is_copy: bool = False
    """True if it is a second copy from another relay's queue."""


def read_queue(disk: Disk) -> list[StoredParcel]:
    """Return what waits in the queue on a disk."""
    spool = disk.folder / "queue" / SPOOL
    rows = _query(
        disk.open_queue(),
        "SELECT d.queue_id, d.copy, d.state, d.class_id, d.holds, d.recipients, json_extract(e.document, '$.envid'),"
        " b.content, e.spool, e.size_bytes"
        " FROM body b CROSS JOIN delivery d USING (queue_id) CROSS JOIN entry e USING (queue_id)"
        f" WHERE d.state NOT IN ({_FINAL})",
    )
    items: list[StoredParcel] = []
    for *row, name, content, file, size_bytes in rows:
        if file is not None and not _has_size(spool / file, size_bytes):
            continue
        if file and not name:  # only the content tells which parcels a bounce or an event is about
            content = (spool / file).read_bytes()
        items += _list_items(row, name, content, is_copy=False)
    return items


def read_copies(disk: Disk) -> list[StoredParcel]:
    """Return the copies that a disk has of other relays' queues. Only those count that have all their pieces."""
    columns = ", ".join(f"json_extract(d.columns, '$.{name}')" for name in ("state", "class_id", "holds", "recipients"))
    query = (
        f"SELECT d.queue_id, d.copy, {columns}, json_extract(json_extract(m.columns, '$.document'), '$.envid'),"
        " json_extract(m.columns, '$.size_bytes') FROM message m JOIN delivery d USING (queue_id)"
        f" WHERE m.columns != '' AND json_extract(d.columns, '$.state') NOT IN ({_FINAL})"
    )
    items: list[StoredParcel] = []
    for path in sorted((disk.folder / FOLDER).glob(f"*{SUFFIX}")):
        with closing(sqlite3.connect(path)) as connection, suppress(sqlite3.DatabaseError):
            rows = _query(connection, query)
            if not rows:
                continue
            contents: dict[str, bytes] = defaultdict(bytes)
            for queue_id, piece in connection.execute(_PIECES):
                contents[queue_id] += piece
            for queue_id, *rest, name, size_bytes in rows:
                if len(contents[queue_id]) == size_bytes:
                    items += _list_items([queue_id, *rest], name, contents[queue_id], is_copy=True)
    return items


def read_claims(disk: Disk) -> list[Claim]:
    """Return all deliveries in the queue on a disk that are not final, without their mail data."""
    connection = disk.open_queue()
    if connection is None or not _query(connection, "SELECT 1 FROM body LIMIT 1"):
        return []
    claims: list[Claim] = []
    page = SearchPage((), FIRST)
    while page.after is not None:
        page = find(connection, Selection(), 2**31, page.after, disk.folder.joinpath, Outlines(), with_data=False)
        claims += page.found
    return claims


def find_unsynced(disk: Disk) -> set[str]:
    """Return the paths that a power cut would affect, except `VOLATILE` files and spool files without an entry."""
    paths = disk.find_unsynced() - VOLATILE
    if spooled := {path for path in paths if path.startswith(f"queue/{SPOOL}/")}:
        rows = _query(disk.open_queue(), "SELECT e.spool FROM body CROSS JOIN entry e USING (queue_id)")
        paths -= spooled - {f"queue/{SPOOL}/{file}" for (file,) in rows}
    return paths


def _has_size(path: Path, size_bytes: int) -> bool:
    return path.exists() and path.stat().st_size == size_bytes


def _list_items(row: Sequence[Any], name: str, content: bytes, *, is_copy: bool) -> Iterator[StoredParcel]:
    """Return an item for each parcel that a delivery's row stands for. `name` is empty for bounces and events."""
    queue_id, copy, state, class_id, holds, recipients = row
    if name:
        kind = Content.MAIL
        parcels = [Parcel(name, address) for address, *_ in json.loads(recipients)]
    elif class_id == EVENTS_CLASS:
        events = (json.loads(line) for line in content.splitlines() if line.startswith(b"{"))
        final = (event["data"] for event in events if event["type"] in FINAL_EVENTS)
        kind = Content.EVENT
        parcels = [Parcel(data["sender"], data["recipient"]) for data in final]
    else:
        kind = Content.BOUNCE
        parcels = list(read_bounced(content))
    holders = tuple(holder for holder, *_ in json.loads(holds or "[]"))
    return (StoredParcel(parcel, queue_id, copy, kind, state, class_id, holders, is_copy) for parcel in parcels)


def _query(connection: sqlite3.Connection | None, query: str) -> list[sqlite3.Row]:
    """Return the rows of a query, or none if the database has no tables yet."""
    if connection is None or not connection.execute("SELECT 1 FROM sqlite_master WHERE name = 'delivery'").fetchall():
        return []
    return connection.execute(query).fetchall()
