"""Puts the cause of a delivery's wait into its history, the log and the report, once for each cause.

The line of history stays in memory until the delivery's next state is stored, so it needs no commit of its own.
"""

from collections import Counter
from datetime import datetime

import structlog

from router.decision import PEER
from router.links.fault_words import describe_hang
from router.waiting import write_cause
from smtp_edge.core.dispatch.waiting_delivery import Attempt, WaitingDelivery
from smtp_edge.core.queue.entry import HistoryNote
from smtp_edge.core.queue.history_events import (
    HistoryEvent,
)
from smtp_edge.core.queue.statistics.tally import Tally

log = structlog.get_logger()

CAUSES_MAX = 5
"""Most causes that are noted while a delivery is in memory. A host's reply may differ each time."""
LOGGED_MAX = 100
"""Most deliveries that are logged with one cause in a minute."""


class WaitNotes:
    """Records why deliveries wait."""

    def __init__(self) -> None:
        self._logged: Counter[str] = Counter()
        self._minute = 0

    def record(self, waiting: WaitingDelivery, words: str, cause: str, tally: Tally, at: datetime) -> None:
        """Record a cause unless the delivery has it already. `words` are the router's own."""
        waiting.cause = cause
        if cause == waiting.claim.delivery.wait.cause or waiting.peers_only:
            return
        known = [note.cause for note in waiting.notes if note.cause]
        if cause in known or len(known) >= CAUSES_MAX:
            return
        waiting.notes.append(HistoryNote(at, HistoryEvent.HELD, reply=words, detail=cause))
        tally.add_cause(waiting.claim, cause, at)
        self._log(waiting.queue_id, cause, at)

    def _log(self, queue_id: str, cause: str, at: datetime) -> None:
        minute = int(at.timestamp()) // 60
        if minute != self._minute:
            self._minute = minute
            self._logged.clear()
        self._logged[cause] += 1
        if self._logged[cause] <= LOGGED_MAX:
            # Event delivery.waits: A delivery waits for a host that has a fault or is at a limit. One cause is logged
            #   for at most 100 deliveries in a minute.
            log.info("delivery.waits", queue_id=queue_id, reason=cause)


def describe_silence(attempt: Attempt) -> str:
    """Return the cause of the wait if the host of a running attempt is silent, and otherwise an empty string."""
    if attempt.silence is None or attempt.hop.kind is PEER:
        return ""
    return write_cause(attempt.hop.id, describe_hang(attempt.silence.step))
