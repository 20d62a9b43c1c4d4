"""Collects the refusals that this node has sent to clients, until they are written to the queue's database.

Clients decide how many refusals there are, so only a limited number is kept. The others are still logged and counted.
"""

from collections import Counter
from datetime import datetime

from smtp_edge.core.queue.queue_ids import QueueIds
from smtp_edge.envelope import RefusedMail

UNWRITTEN_MAX = 1000
"""The most refusals that wait in memory. Further ones are dropped until these have been written."""
PER_CLIENT_MAX = 100
"""The most refusals of one client address that are kept in a minute, so that one client cannot displace all others."""


class RefusalBuffer:
    """The refusals that have not been written yet, each under a new queue id."""

    def __init__(self, queue_ids: QueueIds) -> None:
        self._queue_ids = queue_ids
        self._unwritten: dict[str, RefusedMail] = {}
        self._minute = 0
        self._counts: Counter[str] = Counter()

    def add(self, refused: RefusedMail, at: datetime) -> None:
        """Keep a refusal, unless the buffer is full or its client has had too many in this minute."""
        minute = int(at.timestamp()) // 60
        address = refused.client.address
        if minute != self._minute:
            self._minute = minute
            self._counts = Counter()
        if len(self._unwritten) < UNWRITTEN_MAX and self._counts[address] < PER_CLIENT_MAX:
            self._counts[address] += 1
            self._unwritten[self._queue_ids.new(at)] = refused

    def take(self) -> dict[str, RefusedMail]:
        """Return the collected refusals by their ids, and empty the buffer."""
        taken = self._unwritten
        self._unwritten = {}
        return taken
