"""The log line of an attempt to deliver a message."""

from __future__ import annotations

from datetime import datetime

from router.decision import Hop
from smtp_edge.client.attempt import AttemptResult
from smtp_edge.queue.entry import Claim
from smtp_edge.runtime.log_formats import Record
from smtp_edge.runtime.logs import round_s
from smtp_edge.smtp.missing_fields import find_message_id

RECIPIENTS_LOGGED_MAX = 50


class AttemptRecord(Record, frozen=True):
    """The log line that is written when an attempt has ended."""

    event = "attempt"
    queue_id: str
    message_id: str
    sender: str
    to: list[str]
    """The first `RECIPIENTS_LOGGED_MAX` addresses."""
    next_hop: str
    remote: str
    tls: str
    outcome: str
    reply: str
    duration_s: float
    delay_s: float
    """Time since the first relay accepted the message."""
    size_bytes: int
    recipients: int
    refused: int
    class_id: str


def describe_attempt(claim: Claim, hop: Hop, result: AttemptResult, duration_s: float, at: datetime) -> AttemptRecord:
    """Build the log record of an attempt that ended at the time `at`."""
    entry, delivery = claim.entry, claim.delivery
    addresses, refused = [], 0
    for recipient in delivery.recipients[:RECIPIENTS_LOGGED_MAX]:
        addresses.append(recipient.address)  # noqa: PERF401  (a comprehension costs more for one or two)
    for reply in result.replies:
        refused += reply is not None and not reply.positive
    return AttemptRecord(
        delivery.queue_id,
        find_message_id(entry.received_field + entry.data.header),
        entry.envelope.sender,
        addresses,
        hop.id,
        result.remote,
        result.tls,
        result.kind,
        result.reply.line if result.reply else result.reason,
        round_s(duration_s),
        round_s((at - entry.received_at).total_seconds(), 1000),
        entry.data.size_bytes,
        len(delivery.recipients),
        refused,
        delivery.class_id,
    )
