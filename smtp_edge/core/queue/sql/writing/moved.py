"""SQL that keeps mail which has moved to another queue out of the totals of relayed, failed and expired mail.

When a message is taken over or exported, its open deliveries are stored as `failed`, and their reason says how the
message went. The other queue gets the whole message, also the deliveries that had ended before. So all deliveries of
the message count as `MOVED` here, and the cluster counts each outcome once.
"""

from collections.abc import Sequence

from router.waiting import WaitReason
from smtp_edge.config.own_classes import EVENTS_CLASS
from smtp_edge.core.queue.entry import DeliveryState
from smtp_edge.core.queue.sql.schema.connection import Connection
from smtp_edge.core.queue.sql.schema.totals import MOVED, TotalsChange, TotalsChanges
from smtp_edge.core.queue.wait_text import HAS_GONE

_REASONS = f"reason IN ('{WaitReason.EXPORTED}', '{WaitReason.TAKEN_OVER}')"
HAS_MOVED = f"state = '{DeliveryState.FAILED}' AND ({_REASONS} OR ((reason = '' OR wait != '') AND ({HAS_GONE})))"
"""An SQL condition for the deliveries that ended here because they were exported or taken over."""


def count_moved(connection: Connection, totals: TotalsChanges, queue_ids: Sequence[str] | None, sign: int = 1) -> None:
    """Shift the deliveries of moved messages from their stored states to `MOVED` in the totals.

    Only the messages `queue_ids` are examined, or all if that is None. A `sign` of -1 undoes the shift.
    """
    among = "" if queue_ids is None else f" AND queue_id IN ({', '.join('?' * len(queue_ids))})"
    rows = connection.execute(
        "SELECT state, count(*) FROM delivery WHERE class_id != ? AND queue_id IN (SELECT queue_id FROM delivery"
        f" WHERE {HAS_MOVED}{among}) GROUP BY state",
        (EVENTS_CLASS, *(queue_ids or ())),
    ).fetchall()
    totals.deliveries += [TotalsChange("", 0, state, MOVED, sign * count) for state, count in rows]
