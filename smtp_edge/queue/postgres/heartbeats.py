"""Detects which relays of a shared database have stopped, without comparing any two clocks.

Each relay raises its counter in the database every `BEAT_S`. A relay whose counter has stood still for `DEAD_S`, by the
watcher's clock, is dead or so slow that it must renew its lease before it sends. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Mapping

BEAT_S = 0.5
DEAD_S = 3.0
SURE_S = 2.0
"""A relay that could not raise its counter for this long begins no attempt, because others will soon declare it dead.
"""
GAP_S = 1.5
"""If two readings are further apart than this, this relay or the database was away, and silence is timed anew."""


class Heartbeats:
    """The counters of all relays at the last reading. Times are monotonic seconds of this process."""

    def __init__(self) -> None:
        self._seen: dict[str, tuple[int, float]] = {}
        """For each relay, its counter and the time since which the counter has had that value."""
        self._looked_at = 0.0

    def look(self, counters: Mapping[str, int], asked_at: float, now: float) -> dict[str, float]:
        """Record counters that were read between `asked_at` and `now`. Return the seconds that each has stood still."""
        if asked_at - self._looked_at > GAP_S:
            self._seen.clear()
        self._looked_at = now
        for name in self._seen.keys() - counters.keys():
            del self._seen[name]
        for name, counter in counters.items():
            if self._seen.get(name, (None,))[0] != counter:
                self._seen[name] = counter, now
        return {name: max(0.0, asked_at - since) for name, (_, since) in self._seen.items()}

    def counter(self, name: str) -> int:
        """Return a relay's counter at the last reading."""
        return self._seen[name][0]
