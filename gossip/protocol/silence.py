"""Computes how long a gossip peer may be silent before it is suspected of having failed.

The timeout adapts to the intervals between the peer's frames (the phi-accrual detector of Hayashibara et al. 2004),
between a fixed minimum and maximum. A node whose own timer runs late gives its peers more time (Lifeguard, Dadgar et
al. 2018, section IV). This module does no I/O.
"""

import math
from collections import deque
from dataclasses import dataclass, field

from gossip.settings import GossipSettings

INTERVALS_KEPT = 64
"""How many of the latest intervals between a peer's hellos determine its timeout."""
DEVIATION_MIN_S = 0.1
"""The least standard deviation that is assumed for the intervals, so that a very regular peer gets some margin."""
LAG_KEPT_S = 10.0
"""After this node's gossip timer was late, its peers get longer timeouts for this many seconds for each spell."""
TIMEOUT_FACTOR_MAX = 3.0
"""The largest factor by which one delay of this node lengthens the timeouts of its peers."""
SPELL_S = 1.0
"""A delay of this length is a *spell*. A starved process has one after another, and a process that was frozen has one.

Each further spell adds 1 to the factor. With a lower value, a busy node is slower to notice a dead peer.
"""
SPELLS_MAX = 6
PEER_LAG_MAX_S = 5.0
"""The most extra time that a peer gets by reporting that its own timer is late."""


@dataclass(slots=True)
class Silence:
    """Tracks when frames arrive on one session, and how long the session may be silent."""

    settings: GossipSettings
    heard_at: float
    intervals: deque[float] = field(default_factory=deque)
    limit_s: float = 0.0
    """The seconds of silence after which the peer is suspected.

    While this node is itself running late, it allows a multiple of this time.
    """
    _total: float = 0.0
    _squares: float = 0.0

    def __post_init__(self) -> None:
        self.limit_s = self._compute_limit()

    def record_hello(self, now: float) -> None:
        """Record the arrival of a hello, and update the limit."""
        interval = now - self.heard_at
        self.heard_at = now
        self.intervals.append(interval)
        self._total += interval
        self._squares += interval * interval
        if len(self.intervals) > INTERVALS_KEPT:
            gone = self.intervals.popleft()
            self._total -= gone
            self._squares -= gone * gone
        self.limit_s = self._compute_limit()

    def touch(self, now: float) -> None:
        """Restart the timeout, because a frame other than a hello has arrived or this node was itself paused."""
        self.heard_at = max(self.heard_at, now)

    def _compute_limit(self) -> float:
        """Compute the seconds of silence that have a chance of about 10 ** -phi, if the intervals are Gaussian."""
        settings = self.settings
        count = len(self.intervals)
        mean = max(settings.hello_s, self._total / count) if count else settings.hello_s
        variance = max(0.0, self._squares / count - (self._total / count) ** 2) if count else 0.0
        deviation = max(DEVIATION_MIN_S, math.sqrt(variance))
        limit = mean + deviation * math.sqrt(2 * settings.phi * math.log(10))
        return min(settings.silence_max_s, max(settings.silence_min_s, limit))


@dataclass(slots=True)
class TimeoutFactor:
    """Lengthens the timeouts for peers while this node's gossip timer is late, since the delay may be its own fault."""

    lag_s: float = 0.0
    at: float = float("-inf")
    spells: int = 0
    spell_at: float = float("-inf")

    def record_lag(self, lag_s: float, now: float) -> None:
        """Record by how much the local timer was late."""
        if lag_s > self.lag_s or now - self.at > LAG_KEPT_S:
            self.lag_s = lag_s
            self.at = now
        if lag_s >= SPELL_S and now - self.spell_at >= lag_s:  # otherwise it is the last spell again
            self.spells = min(SPELLS_MAX, self._count_spells(now) + 1)
            self.spell_at = now

    def factor(self, now: float) -> float:
        """Return how many times longer than usual a peer may be silent."""
        further_spells = max(0, self._count_spells(now) - 1)
        if self.lag_s < 0.1 or now - self.at > LAG_KEPT_S:
            return 1.0 + further_spells
        return min(TIMEOUT_FACTOR_MAX, 1.0 + self.lag_s) + further_spells

    def _count_spells(self, now: float) -> int:
        return self.spells if now - self.spell_at <= LAG_KEPT_S * self.spells else 0
