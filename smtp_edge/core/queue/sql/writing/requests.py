"""Recognises a repeated HTTP request by the token that was stored with its message.

The token is kept in `entry.accept_key`, like that of a transfer from a peer, so it needs no table of its own, and
releases that know nothing of HTTP can open the queue. It consists of `PREFIX`, a digest of the Idempotency-Key and its
owner, the digit 0, and a digest of the request. The digit lets one range find a key in any collation.
"""

from collections.abc import Sequence

from smtp_edge.core.queue.entry import KnownRequest
from smtp_edge.core.queue.sql.schema.connection import Connection

PREFIX = "request"
"""The token of a transfer cannot begin with this, because it begins with a node id in hexadecimal."""
KEPT_S = 86400
"""For how long after its arrival a message with such a token is exempt from the limits on the history."""


def build_token(key_digest: str, request_digest: str) -> str:
    """Build the token that is passed to `DatabaseStore.put`."""
    return f"{PREFIX}{key_digest}0{request_digest}"


def find_request(connection: Connection, key_digest: str, tables: Sequence[str] = ("entry",)) -> KnownRequest | None:
    """Return the request that was accepted with this key, or None. One statement reads all `tables` of entries."""
    selects = [f"SELECT accept_key, queue_id FROM {table} WHERE accept_key >= ? AND accept_key < ?" for table in tables]
    bounds = f"{PREFIX}{key_digest}0", f"{PREFIX}{key_digest}1"
    row = connection.execute(" UNION ALL ".join(selects), bounds * len(tables)).fetchone()
    if row is None:
        return None
    accept_key, queue_id = row
    token, _, _ = accept_key.partition(" ")
    return KnownRequest(token, queue_id)


def is_waiting(connection: Connection, request: KnownRequest) -> bool:
    """Return True if the message of a request has not left the queue yet."""
    statement = "SELECT 1 FROM entry WHERE queue_id = ? AND finished_at IS NULL"
    return connection.execute(statement, (request.queue_id,)).fetchone() is not None
