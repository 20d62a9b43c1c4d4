"""Measures for how long packets queue on a line, and lengthens time limits by that. This module does no I/O.

The *queueing* of a line is its present round trip less its shortest one. It is 0 on a quiet line, however long that is,
so time limits are then unchanged. Gossip, the leases of second copies and the SMTP client all use this measure.
"""

import math
from dataclasses import dataclass

QUEUEING_MIN_S = 0.1
"""Less queueing counts as none, because jitter and delayed acknowledgements cause as much."""
ROUND_TRIPS = 6
"""A time limit grows by this multiple of the queueing. A TLS handshake that loses a packet needs as many."""
GRACE_MAX_S = 12.0
"""The most by which a time limit grows."""
LIMIT_MAX_S = 20.0
"""No time limit grows beyond this, so that mail leaves a cut line or a hung host within half a minute."""
PEAK_KEPT_S = 3.0
"""A lower sample counts only this long after a higher one, because a full buffer drains for a moment after a loss."""
KEPT_S = 20.0
"""The queueing is forgotten this long after the last sample."""
PERIOD_S = 1800.0
"""The shortest round trip is that of the last one or two such periods. With less, a line that stays full seems long."""


@dataclass(slots=True)
class ShortestTrip:
    """The shortest recent round trip of a line. It shows the distance, whatever the load."""

    _latest_s: float = math.inf
    _earlier_s: float = math.inf
    _period_began: float = -math.inf

    @property
    def seconds(self) -> float:
        """The round trip; infinite if none was measured."""
        return min(self._latest_s, self._earlier_s)

    def record(self, round_trip_s: float, now: float) -> float:
        """Record a sample, and return by how much it exceeds the shortest round trip."""
        if now - self._period_began >= PERIOD_S:
            self._earlier_s = self._latest_s
            self._latest_s = math.inf
            self._period_began = now
        self._latest_s = min(self._latest_s, round_trip_s)
        return round_trip_s - self.seconds


@dataclass(slots=True)
class Queueing:
    """The time for which packets wait on one line now."""

    measured_at: float = -math.inf
    _peak_s: float = 0.0
    _peak_at: float = -math.inf

    def record(self, queueing_s: float, now: float) -> None:
        """Record a sample."""
        self.measured_at = now
        if queueing_s >= self._peak_s or now - self._peak_at >= PEAK_KEPT_S:
            self._peak_s = queueing_s if queueing_s >= QUEUEING_MIN_S else 0.0
            self._peak_at = now

    def forget(self) -> None:
        self._peak_s = 0.0

    def estimate_s(self, now: float) -> float:
        """Return the queueing; 0 if the line is quiet, or was not measured lately."""
        return self._peak_s if now - self.measured_at < KEPT_S else 0.0

    def stretch(self, limit_s: float, now: float) -> float:
        """Return what a time limit for the quiet line amounts to now."""
        return stretch(limit_s, self.estimate_s(now))


def compute_grace_s(queueing_s: float) -> float:
    """Return the further time that an exchange may need on a line with this queueing."""
    return min(GRACE_MAX_S, ROUND_TRIPS * queueing_s)


def stretch(limit_s: float, queueing_s: float) -> float:
    """Return what a time limit for a quiet line amounts to with this queueing."""
    return max(limit_s, min(LIMIT_MAX_S, limit_s + compute_grace_s(queueing_s)))
