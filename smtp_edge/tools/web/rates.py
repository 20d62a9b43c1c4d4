"""Computes messages per second for the console from the relays' cumulative delivery counters."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Mapping

Key = tuple[str, str, str, str]
"""Identifies a counter of delivery attempts by relay name, destination class id, next hop id and outcome."""
RECEIVED = "", "", "received"
"""After a relay's name, this forms the key of all messages that the relay has accepted, also from other relays."""
WINDOW_S = 10.0
"""The time over which rates are averaged."""


class Rates:
    """Computes moving averages from cumulative counters. Call `record` once for each sample."""

    def __init__(self) -> None:
        self._steps: deque[tuple[float, float, Mapping[Key, int]]] = deque()
        """For each interval between two samples: its end, its length, and how much each counter grew."""
        self._last: dict[str, tuple[float, Mapping[Key, int]]] = {}
        """For each relay, the time and counters of its latest sample."""

    def record(self, at: float, counts: Mapping[str, Mapping[Key, int]]) -> None:
        """Add a sample taken at `at`. `counts` has the counters since start-up of each relay that answered."""
        grown: dict[Key, int] = {}
        length_s = 0.0
        for relay, now in counts.items():
            before_at, before = self._last.get(relay, (at, now))
            length_s = max(length_s, at - before_at)
            restarted = any(now.get(key, 0) < count for key, count in before.items())
            for key, count in now.items():
                if more := count - (0 if restarted else before.get(key, 0)):
                    grown[key] = more
            self._last[relay] = at, now
        if length_s:
            self._steps.append((at, length_s, grown))
        while self._steps and self._steps[0][0] <= at - WINDOW_S:
            self._steps.popleft()

    def read(self) -> dict[Key, float]:
        """Return the rate in messages per second of each counter that grew within the last `WINDOW_S`."""
        total_s = sum(length_s for _, length_s, _ in self._steps)
        counts = Counter[Key]()
        for _, _, grown in self._steps:
            counts.update(grown)
        return {key: count / total_s for key, count in counts.items()}
