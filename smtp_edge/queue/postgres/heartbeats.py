"""Tells from their counters which relays of a shared database have stopped. Pure, and no two clocks are compared.

Each relay raises its counter there every `BEAT_S`. One whose counter has stood still for `DEAD_S`, on the clock of the
relay that watches, is dead, or so slow that it has to ask again before it sends.
"""

from __future__ import annotations

from collections.abc import Mapping

BEAT_S = 0.5
DEAD_S = 3.0
SURE_S = 2.0
"""A relay that could not raise its counter for this time begins no attempt: soon others will count it as dead."""
GAP_S = 1.5
"""If more time has passed between two looks, this relay or the database was away, and every count begins again."""


class Heartbeats:
    """The counters as they were seen last. Times are monotonic seconds of this process."""

    def __init__(self) -> None:
        self._seen: dict[str, tuple[int, float]] = {}
        """Name -> counter, and since when it stands there."""
        self._looked_at = 0.0

    def look(self, counters: Mapping[str, int], asked_at: float, now: float) -> dict[str, float]:
        """How long each counter has certainly stood still, seconds; they were read between `asked_at` and `now`."""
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
        """Where a relay's counter stood when it was read last."""
        return self._seen[name][0]
