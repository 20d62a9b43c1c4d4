"""SQL that stores and reads the counts of each quarter of an hour (see `statistics.tally`).

Each process writes rows of its own, so a restarted node need not read the earlier counts. Reports add the rows up.
The pages of `statistics.outage_log` are further rows, which are pruned with the others.
"""

import contextlib
from collections.abc import Mapping

import msgspec

from smtp_edge.core.queue.sql.finding.tables import fetch_columns
from smtp_edge.core.queue.sql.schema.connection import Connection
from smtp_edge.core.queue.sql.schema.rows import to_json
from smtp_edge.core.queue.sql.schema.totals import TotalsChanges
from smtp_edge.core.queue.statistics.outage_log import Page, Summary
from smtp_edge.core.queue.statistics.tally import Counts

Part = tuple[int, str]
"""Identifies stored counts: the start of their period in seconds since 1970, and a name that the process chose."""
OUTAGE_LOG = "logbook/"
"""The beginning of the names of the outage log's pages."""


def read(connection: Connection, since_s: int, until_s: int) -> dict[Part, Counts]:
    """Return the counts of the periods that begin at or after `since_s` and before `until_s`."""
    return read_documents(connection, Counts, since_s, until_s)


def read_documents[Document: Counts | Summary](
    connection: Connection, kind: type[Document], since_s: int, until_s: int
) -> dict[Part, Document]:
    """Return the counts or the pages of a period, as `read` does. Damaged rows are left out."""
    documents = {}
    source = f"tally WHERE start_s >= ? AND start_s < ? AND {'NOT' if kind is Counts else ''} (part LIKE ?)"
    values = (since_s, until_s, f"{OUTAGE_LOG}%")
    columns = fetch_columns(connection, ("start_s", "part", "document"), source, values)
    for start_s, part, document in sorted(zip(*columns, strict=True)):
        with contextlib.suppress(msgspec.DecodeError, ValueError):
            documents[int(start_s), part] = msgspec.json.decode(document, type=kind)
    return documents


def find_oldest(connection: Connection) -> int | None:
    """Return the start of the oldest stored period, or None."""
    start_s: int | None = connection.execute("SELECT min(start_s) FROM tally").fetchone()[0]
    return start_s


def save(
    connection: Connection, _totals: TotalsChanges, counts: Mapping[Part, Counts | Page], before_s: int = 0
) -> None:
    """Store counts in place of their earlier versions, and delete those of periods that began before `before_s`."""
    for part, counted in counts.items():
        connection.execute(
            "INSERT INTO tally VALUES (?, ?, ?) ON CONFLICT (start_s, part) DO UPDATE SET document = excluded.document",
            (*part, to_json(counted)),
        )
    connection.execute("DELETE FROM tally WHERE start_s < ?", (before_s,))
