"""SQL that records when each member of the cluster was running, as this node saw it.

The history of mail is kept only by the node that handled it, and is lost with that node. These records outlast the
member, so that searches and reports can say whose history is missing (see `admin.client.gaps`).
"""

from collections.abc import Mapping

from smtp_edge.core.queue.sql.finding.tables import fetch
from smtp_edge.core.queue.sql.schema.connection import Connection
from smtp_edge.core.queue.sql.schema.rows import Row
from smtp_edge.core.queue.sql.schema.totals import TotalsChanges

INHERITED = "inherited "
"""Precedes the id of a member in the periods for which this node has taken over that member's history."""
RENEW_S = 300
"""The time between two writes while the same members are running. A pause of up to twice this time is not recorded."""


def save(
    connection: Connection, _totals: TotalsChanges, own_id: str, names: Mapping[str, str], now_s: int, kept_s: int
) -> None:
    """Record that the members in `names` are running, and delete the periods that ended before `kept_s`.

    A queue that has finished mail but no such record yet comes from a release before 0.3.0, and is taken to be
    complete.
    """
    is_old = not _has_rows(connection, "presence") and _has_rows(connection, "entry WHERE finished_at IS NOT NULL")
    extend = "UPDATE presence SET until_s = ? WHERE node_id = ? AND since_s <= ? AND until_s >= ?"
    for node_id, name in names.items():
        if not connection.execute(extend, (now_s, node_id, now_s, now_s - 2 * RENEW_S)).rowcount:
            since_s = 0 if is_old and node_id == own_id else now_s
            connection.execute("INSERT INTO presence VALUES (?, ?, ?, ?)", (node_id, name, since_s, now_s))
    connection.execute("DELETE FROM presence WHERE until_s < ?", (kept_s,))


def read(connection: Connection) -> list[Row]:
    """Return the member's id, its name, and the start and the end in seconds since 1970 of each period."""
    return fetch(connection, "node_id, name, since_s, until_s", "presence")


def _has_rows(connection: Connection, source: str) -> bool:
    return connection.execute(f"SELECT 1 FROM {source} LIMIT 1").fetchone() is not None
