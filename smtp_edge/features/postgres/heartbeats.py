"""Detects which nodes of a shared database have stopped, without comparing any two clocks.

Each node raises its counter in the database every `BEAT_S`. A node whose counter has stood still for `DEAD_S`, by the
watcher's clock, is dead or so slow that it must renew its lease before it sends. This module does no I/O.
"""

from collections.abc import Mapping
from typing import NamedTuple

BEAT_S = 0.5
DEAD_S = 3.0
SURE_S = 2.0
"""A node begins no delivery attempts if it could not update its heartbeat counter for this long.

Other nodes will soon declare it dead and take over its mail.
"""
GAP_S = 1.5
"""If two readings of the heartbeat counters are further apart than this, the timing of silent nodes restarts.

This node or the database was unavailable, so the gap says nothing about the other nodes.
"""


class _Beat(NamedTuple):
    """The value of a node's counter, and the time since which it has had that value."""

    counter: int
    since: float


class Heartbeats:
    """The heartbeat counters of all nodes, and how long each has been unchanged. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._seen: dict[str, _Beat] = {}
        self._looked_at = 0.0

    def look(self, counters: Mapping[str, int], asked_at: float, now: float) -> dict[str, float]:
        """Record the heartbeat counters that were read between `asked_at` and `now`.

        Return for each node the seconds for which its counter has been unchanged.
        """
        if asked_at - self._looked_at > GAP_S:
            self._seen.clear()
        self._looked_at = now
        for name in self._seen.keys() - counters.keys():
            del self._seen[name]
        for name, counter in counters.items():
            if name not in self._seen or self._seen[name].counter != counter:
                self._seen[name] = _Beat(counter, now)
        return {name: max(0.0, asked_at - since) for name, (_, since) in self._seen.items()}

    def counter(self, name: str) -> int:
        """Return the value that a node's heartbeat counter had when the counters were last read."""
        return self._seen[name].counter
