"""The log line of a message that a client or a peer has sent."""

from __future__ import annotations

from smtp_edge.envelope import Client
from smtp_edge.reply import Reply
from smtp_edge.runtime.log_formats import Record
from smtp_edge.runtime.logs import round_s


class TransactionRecord(Record, frozen=True):
    """A message has its final reply."""

    event = "transaction"
    listener: str
    client: str
    peer: str
    user: str
    sender: str
    recipients: int
    size_bytes: int
    reply: str
    duration_s: float
    """From the beginning of the mail data."""


def describe_transaction(
    client: Client, sender: str, recipients_count: int, size_bytes: int, reply: Reply, duration_s: float
) -> TransactionRecord:
    """The record of a message."""
    return TransactionRecord(
        client.listener,
        client.address,
        client.peer_id,
        client.user,
        sender,
        recipients_count,
        size_bytes,
        reply.line,
        round_s(duration_s),
    )
