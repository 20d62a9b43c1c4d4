"""Estimates the properties of a link to a next hop from the results of attempts.

estimate       what it is                                                      what it decides
availability   the share of time in which the link accepts a session           paths; an exit's part of the mail
delay          the time that the latest messages have taken                    an exit's part of the mail
speed          messages a second, in the last seconds in which there was work  how much mail may be in flight
latency        the time from MAIL to the final reply                           distances, stalls and horizons
capacity       messages a second, in the seconds in which the link was full    when a link is full; forecasts
"""

import math
from collections import deque
from dataclasses import dataclass, field
from typing import NamedTuple

from router.decay import decay

# -- availability ------------------------------------------------------------------------------------------------------

AVAILABILITY_TAU_S = 240.0
"""The time constant of availability. With a higher value, an outage counts less, but for longer."""


@dataclass(slots=True)
class Availability:
    """Estimates the share of time in which a link is up, as a moving average that starts at 1."""

    value: float = 1.0
    """The availability at the time `since`."""
    up: bool = True
    since: float = 0.0
    created_at: float = 0.0

    def observe(self, up: bool, now: float) -> None:
        """Record that the link is up or down from now on."""
        self.value = self.at(now)
        self.up = up
        self.since = now

    def at(self, now: float) -> float:
        """Return the availability at a given time, from 0 to 1."""
        weight = decay(now - self.since, AVAILABILITY_TAU_S)
        return self.value * weight + (1.0 if self.up else 0.0) * (1 - weight)

    def compute_assumed_share(self, now: float) -> float:
        """Return how much of the average is still its initial value, from 0 to 1."""
        return decay(now - self.created_at, AVAILABILITY_TAU_S)


# -- delay -------------------------------------------------------------------------------------------------------------

DELAY_TAU_S = 6.0
"""The time constant of the mean delay. A higher value hides more noise, and remembers trouble for longer."""
DELAY_SCALE_S = 0.1
"""An exit's weight is `(1 + delay / DELAY_SCALE_S) ** -DELAY_EXPONENT`. A higher scale evens out the exits' parts."""
DELAY_EXPONENT = 3
"""The exponent in that formula. A higher one takes mail from a slow exit sooner, but makes the parts oscillate."""
DELAY_KEPT_S = 0.1
"""An idle link's measured delay fades with time, but a remainder of up to this many seconds is kept."""


@dataclass(slots=True)
class Delay:
    """A moving average of the seconds that a message takes on a link."""

    mean: float = 0.0
    seen_at: float = -math.inf

    def observe(self, delay_s: float, now: float) -> None:
        """Record the delay of an accepted message."""
        self.mean += (delay_s - self.mean) * (1 - decay(now - self.seen_at, DELAY_TAU_S))
        self.seen_at = now

    def compute_weight(self, unused_s: float) -> float:
        """Return the link's weight among the exits of its tier: 1 without delay, and less for a slower link.

        The known delay fades while the link is unused. A slow link therefore gets a single message now and then, which
        shows whether it is still slow.
        """
        delay_s = self.mean * decay(unused_s, DELAY_TAU_S)
        delay_s = max(delay_s, DELAY_KEPT_S * self.mean / (1 + self.mean))
        return float((1 + delay_s / DELAY_SCALE_S) ** -DELAY_EXPONENT)


# -- latency -----------------------------------------------------------------------------------------------------------

LATENCY_MIN_S = 0.001
"""Shorter latencies count as this value, because estimates divide by them."""
TYPICAL_WEIGHT = 0.15
"""The weight of each new latency in the typical one. With a higher value, a single slow reply counts more."""


@dataclass(slots=True)
class Latency:
    """Tracks the seconds that a link takes from the MAIL command to the final reply."""

    typical: float | None = None
    """A moving geometric mean of the latency, on which a single slow reply has little effect."""
    round_trip_s: float = math.inf
    """The network's round-trip time, as measured by the last probe or by any quicker transaction since then."""
    least_s: float = math.inf
    """The latency of a transaction that waits behind no other. Only one that was alone on its link can raise it."""
    last_s: float = 0.0
    """The latency of the last transaction, which shows a growing queue inside a host long before `typical` does."""

    def observe(self, latency_s: float) -> None:
        """Record the latency of one transaction."""
        self.last_s = latency_s
        if latency_s < self.least_s:
            self.least_s = latency_s
        if latency_s < self.round_trip_s:
            self.round_trip_s = latency_s
        positive_s = max(latency_s, LATENCY_MIN_S)
        typical = self.typical or positive_s
        self.typical = typical * (positive_s / typical) ** TYPICAL_WEIGHT

    def observe_alone(self, latency_s: float) -> None:
        """Move the least latency halfway to that of a transaction which has had the link to itself."""
        self.least_s = (self.least_s + latency_s) / 2


# -- speed -------------------------------------------------------------------------------------------------------------

SPEED_FIRST_MPS = 4.0
"""The speed that is assumed of a new link. With a higher value, more of a first burst is caught inside a slow host."""
SPEED_TAU_S = 2.0
"""The time constant with which old samples of the speed lose their weight. A higher one follows a change later."""
SPEED_WEIGHT_MIN = 0.05
"""The least weight of a new sample. With a higher value, the speed of a busy link is noisier."""
SPEED_SPAN = 1.25
"""A sample covers `SPEED_SPAN * latency`. The factor is above 1, so that it includes the previous spurt of replies."""


@dataclass(slots=True)
class Speed:
    """Estimates the messages a second that a link finishes while it has work.

    Each reply gives a sample: the rate at which messages were accepted since shortly before it began. A fixed interval
    would not do, because slow hosts answer in spurts.
    """

    mps: float = SPEED_FIRST_MPS
    _accepted_at: deque[float] = field(default_factory=deque)
    """The times of the acceptances that the last sample has counted, one for each message."""
    _samples: float = 0.0
    """The number of recent samples, which fades with time. The first ones after a pause therefore count more."""

    def observe(self, latency_s: float, count: int, now: float) -> None:
        """Update the speed, in messages a second, after `count` messages were accepted with this mean latency.

        The new sample is the rate of acceptances over a little more than one latency, because slow hosts answer in
        spurts. It counts more if there are few recent samples.
        """
        accepted_at = self._accepted_at
        elapsed_s = now - accepted_at[-1] if accepted_at else math.inf
        self._samples = self._samples * decay(elapsed_s, SPEED_TAU_S) + 1
        span_s = SPEED_SPAN * max(latency_s, LATENCY_MIN_S)
        while accepted_at and accepted_at[0] <= now - span_s:
            accepted_at.popleft()
        accepted_at.extend([now] * count)
        sample_mps = max(SPEED_SPAN, len(accepted_at) - 0.5) / span_s  # the span ends at a reply, which counts half
        self.mps += (sample_mps - self.mps) * max(SPEED_WEIGHT_MIN, 1 / self._samples)


# -- capacity ----------------------------------------------------------------------------------------------------------

INTERVAL_S = 1.0
"""Accepted messages are counted in intervals of this length. With a longer one, a full link is noticed later."""
FULL_SHARE_MIN = 0.9
"""An interval proves the link's capacity if all slots were taken for this share of its time."""
PROOFS_MAX = 30
"""The capacity is the mean of this many proofs. With a higher value, it follows a change later."""
PROOF_KEPT_S = 300.0
"""The capacity counts as proven for this long after the last proof."""
RECENT_S = 60.0
"""Intervals with mail are remembered for this long."""
UNPROVEN_GROWTH = 2.0
"""An unproven capacity is `max(UNPROVEN_GROWTH * best recent rate, CAPACITY_PRIOR_MPS)`.

The estimate therefore keeps growing while there is mail to fill it, as in TCP slow start.
"""
CAPACITY_PRIOR_MPS = 10.0
"""The lowest capacity that is assumed without a proof. Light traffic says nothing about how much a link could carry."""


class Interval(NamedTuple):
    """A finished measuring interval in which a link has accepted mail."""

    ended_at: float
    mps: float
    accepted: int


@dataclass(slots=True)
class Capacity:
    """Estimates a link's capacity from the messages accepted in each second, and from how long all slots were taken."""

    interval_began: float = 0.0
    saturated: bool = False
    """Whether all slots were taken for nearly all of the last finished interval."""
    _accepted: int = 0
    """The messages that were accepted in the current interval."""
    _is_full: bool = False
    _full_since: float = 0.0
    _full_s: float = 0.0
    """For how many seconds of the current interval all slots were taken, counted up to `_full_since`."""
    _proofs: deque[Interval] = field(default_factory=lambda: deque(maxlen=PROOFS_MAX))
    """The latest intervals in which the link was saturated."""
    _recent: deque[Interval] = field(default_factory=lambda: deque(maxlen=int(RECENT_S / INTERVAL_S)))
    """The latest intervals with mail."""
    _mps: float = CAPACITY_PRIOR_MPS
    _is_proven: bool = False
    _valid_until: float = -math.inf
    """The time until which `_mps` and `_is_proven` need not be computed again."""

    def observe_accepted(self, now: float, count: int = 1) -> None:
        """Record that the hop accepted `count` messages."""
        if now - self.interval_began >= INTERVAL_S:
            self._end_interval(now)
        self._accepted += count

    def observe_full(self, is_full: bool, now: float) -> None:
        """Record whether all slots are taken from now on. Only a link that stays full shows its capacity."""
        if now - self.interval_began >= INTERVAL_S:
            self._end_interval(now)
        if self._is_full and now > self._full_since:
            self._full_s += now - self._full_since
        self._is_full = is_full
        self._full_since = now

    def proven(self, now: float) -> bool:
        """Return True if the capacity is measured and not assumed, because the link was full within `PROOF_KEPT_S`."""
        self._update(now)
        return self._is_proven

    def at(self, now: float) -> float:
        """Return the estimated capacity in messages a second."""
        self._update(now)
        return self._mps

    def sustained(self, now: float) -> float:
        """Return the measured messages a second: the mean while the link was full, otherwise the best second, or 0."""
        if self.proven(now):
            return sum(proof.mps for proof in self._proofs) / len(self._proofs)
        return self._get_best_mps(now)

    def count_lately(self, now: float) -> int:
        """Count the messages that were accepted in the last `RECENT_S`."""
        recent = (interval for interval in self._recent if now - interval.ended_at < RECENT_S)
        return self._accepted + sum(interval.accepted for interval in recent)

    def estimate_times(self, now: float) -> list[float]:
        """Return about when the latest messages were accepted, in order. Those of one interval are spaced evenly."""
        times = _spread(self.interval_began, min(now, self.interval_began + INTERVAL_S), self._accepted)
        for interval in self._recent:
            began_at = interval.ended_at - interval.accepted / interval.mps
            times += _spread(began_at, interval.ended_at, interval.accepted)
        return sorted(times)

    def _get_best_mps(self, now: float) -> float:
        return max((interval.mps for interval in self._recent if now - interval.ended_at <= RECENT_S), default=0.0)

    def _update(self, now: float) -> None:
        """Compute the estimate again, at most once in each interval.

        The capacity is proven (measured) if the link was saturated lately. Otherwise it is guessed from the best rate.
        """
        if now < self._valid_until:
            return
        if now - self.interval_began >= INTERVAL_S:
            self._end_interval(now)
        self._valid_until = now + INTERVAL_S
        self._is_proven = bool(self._proofs) and now - self._proofs[-1].ended_at <= PROOF_KEPT_S
        if self._is_proven:  # a link that has since carried more has recovered
            later = [interval.mps for interval in self._recent if interval.ended_at > self._proofs[-1].ended_at]
            self._mps = max([self.sustained(now), *later])
        else:
            self._mps = max(UNPROVEN_GROWTH * self._get_best_mps(now), CAPACITY_PRIOR_MPS)

    def _end_interval(self, now: float) -> None:
        """Record the rate of the current interval, and begin the next one.

        A much longer interval is taken to have been mostly idle, unless the link was saturated. A saturated interval
        goes on until a message has been accepted, because a slow link needs longer than `INTERVAL_S` for one.
        """
        length_s = now - self.interval_began
        full_s = self._full_s + (max(0.0, now - self._full_since) if self._is_full else 0.0)
        self.saturated = full_s >= FULL_SHARE_MIN * length_s
        self._valid_until = -math.inf
        if self._accepted:
            busy_s = length_s if self.saturated or length_s < 2 * INTERVAL_S else INTERVAL_S
            interval = Interval(now, self._accepted / busy_s, self._accepted)
            self._recent.append(interval)
            if self.saturated:
                self._proofs.append(interval)
        elif self.saturated:
            return
        self.interval_began = now
        self._accepted = 0
        self._full_s = 0.0
        self._full_since = now


def _spread(began_at: float, ended_at: float, count: int) -> list[float]:
    """Return `count` evenly spaced times within a span, the last of which is its end."""
    return [ended_at - (ended_at - began_at) * number / count for number in range(count)]
