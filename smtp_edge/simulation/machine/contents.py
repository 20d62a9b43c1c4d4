"""Finds out which mail is on a simulated relay's disk.

It reads the database files directly, so that the checks of a simulation do not depend on the code that they check.
"""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from smtp_edge.base.storage.spool import SPOOL
from smtp_edge.core.queue.classify import UNROUTABLE
from smtp_edge.core.queue.entry import Claim, DeliveryState
from smtp_edge.core.queue.sql.read import list_deliveries
from smtp_edge.core.queue.sql.rows import FINAL_STATES
from smtp_edge.features.copies.kept_queue import FOLDER, SUFFIX
from smtp_edge.simulation.machine.disk import Disk
from smtp_edge.simulation.smtp.message import Parcel, read_bounced

UNFINISHED = tuple(state for state in DeliveryState if not state.final)
_FINAL = ", ".join(f"'{state}'" for state in FINAL_STATES)


@dataclass(frozen=True, slots=True)
class StoredParcel:
    """One recipient of a message that waits in a simulated relay's queue, or whose bounce waits there."""

    parcel: Parcel
    queue_id: str
    copy: int
    state: str
    unroutable: bool
    """True if no route matches the recipient. `health` reports such mail."""


def read_queue(disk: Disk) -> list[StoredParcel]:
    """Return the mail that waits in the queue on a disk."""
    folder = disk.folder
    rows = _query(
        disk.open_queue(),
        "SELECT d.queue_id, d.copy, d.state, d.class_id, json_extract(e.document, '$.envid'), d.recipients, b.content,"
        " e.spool FROM body b CROSS JOIN delivery d USING (queue_id) CROSS JOIN entry e USING (queue_id)"
        f" WHERE d.state NOT IN ({_FINAL})",
    )
    return [
        StoredParcel(parcel, queue_id, copy, state, class_id == UNROUTABLE)
        for queue_id, copy, state, class_id, name, recipients, content, spool in rows
        if spool is None or (folder / "queue" / SPOOL / spool).exists()
        for parcel in _list_parcels(name, recipients, content if name or not spool else _read_spool(folder, spool))
    ]


def read_copies(disk: Disk) -> set[Parcel]:
    """Return the mail of other relays of which a disk has copies."""
    query = (
        "SELECT json_extract(json_extract(m.columns, '$.document'), '$.envid'),"
        " json_extract(d.columns, '$.recipients'), p.content FROM message m JOIN delivery d USING (queue_id)"
        " JOIN piece p USING (queue_id)"
        f" WHERE m.columns != '' AND p.number = 0 AND json_extract(d.columns, '$.state') NOT IN ({_FINAL})"
    )
    rows = []
    for path in (disk.folder / FOLDER).glob(f"*{SUFFIX}"):
        with closing(sqlite3.connect(path)) as connection:
            rows += _query(connection, query)
    return {parcel for name, recipients, content in rows for parcel in _list_parcels(name, recipients, content)}


def read_claims(disk: Disk) -> list[Claim]:
    """Return all deliveries in the queue on a disk that are not final, without their mail data."""
    connection = disk.open_queue()
    if connection is None or not _query(connection, "SELECT 1 FROM body LIMIT 1"):
        return []
    return list_deliveries(connection, UNFINISHED, "", 2**31, disk.folder.joinpath)


def _list_parcels(name: str, recipients: str, content: bytes) -> Iterator[Parcel]:
    if name:
        yield from (Parcel(name, item[0]) for item in json.loads(recipients))
    else:
        yield from read_bounced(content)


def _read_spool(folder: Path, name: str) -> bytes:
    return (folder / "queue" / SPOOL / name).read_bytes()


def _query(connection: sqlite3.Connection | None, query: str) -> list[sqlite3.Row]:
    """Return the rows of a query, or none if the database has no tables yet."""
    if connection is None or not connection.execute("SELECT 1 FROM sqlite_master WHERE name = 'delivery'").fetchall():
        return []
    return connection.execute(query).fetchall()
