"""Estimates the availability, reliability, capacity and latency of a link to a next hop from the results of attempts.

availability   share of time in which the link accepts a session; a slow, time-weighted average
reliability    share of attempts that succeed, counting only the hop's own faults; a Beta distribution that forgets
capacity       messages a second; proven by seconds in which the link, not the supply of mail, was the limit
speed          messages a second in the last few seconds in which the link had any work
latency        from MAIL to the final reply; the typical value, the least one, and the round-trip time
delay          the time that a message costs, including failed attempts; the link's share of mail follows it
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, field

AVAILABILITY_TAU_S = 600.0
HALF_LIFE_S = 300.0
"""After this time, an attempt counts half as much in the estimate of a link's reliability."""
EVIDENCE_MAX = 200.0
"""Most attempts on which the estimate of a link's reliability is based, so that it follows a change quickly."""
PRIOR_SUCCESSES, PRIOR_FAILURES = 1.8, 0.2
BIN_S = 1.0
BINS_KEPT = 30
FULL_SHARE_MIN = 0.9
"""A measuring interval (bin) shows the link's capacity if all slots were taken for this share of its time."""
BEST_KEPT_S = 60.0
PROOF_KEPT_S = 300.0
PROOF_DOUBLES_S = 10.0
"""A measured capacity is assumed to double in this time while the link is not full, since slow hosts can recover."""
UNPROVEN_GROWTH = 2.0
"""Until a link has reached its limit, its capacity is estimated as this multiple of its best recent rate.

The estimate therefore keeps growing while there is mail to fill it, as in TCP slow start.
"""
CAPACITY_PRIOR_MPS = 10.0
"""The lowest capacity, in messages a second, that is assumed for a link that has not reached its limit.

Light traffic says nothing about how much a link could carry.
"""
SPEED_TAU_S, SPEED_WEIGHT_MIN = 2.0, 0.05
"""The time constant of a link's speed, and the least weight of one sample in it."""
SPEED_FIRST_MPS = 4.0
SPEED_SPAN = 1.25
"""A sample of a link's speed covers this many latencies, so that it includes the previous spurt of replies."""
DELAY_TAU_S = 6.0
"""The time constant of the mean delay. It hides the noise of single messages, and forgets trouble in half a minute."""
DELAY_SCALE_S, DELAY_EXPONENT = 0.1, 3
"""A link's share of mail is proportional to `(1 + delay / DELAY_SCALE_S) ** -DELAY_EXPONENT`.

With these values the shares settle at what each host can carry, without oscillating (simulated with one and three
relays, two and three hosts, and loads from 0.3 to 0.92).
"""
DELAY_KEPT_S = 0.1
"""An idle link's measured delay fades with time, but a remainder of up to this many seconds is kept.

Infrequent mail therefore still prefers the link that was quicker.
"""
FAILURE_S = 2.0
"""A failed attempt counts as this many seconds in a link's mean delay.

The penalty is high because a failure makes the message late, and can cause a duplicate.
"""
TYPICAL_WEIGHT = 0.15
"""The weight of each new measurement in a link's typical latency, which is a moving geometric mean."""
TYPICAL_MIN_S = 0.001
OUTLIER_FACTOR, OUTLIER_MIN_S, OUTLIER_GAP = 4.0, 1.0, 10
"""Defines the single slow replies that a link's mean delay ignores, since healthy hosts give them now and then.

Such a reply takes longer than `OUTLIER_MIN_S` and than `OUTLIER_FACTOR` times the mean, and none of the `OUTLIER_GAP`
replies before it was as slow.
"""


@dataclass(slots=True)
class Availability:
    """Estimates the share of time in which a link is up, as a moving average that starts at 1."""

    value: float = 1.0
    up: bool = True
    since: float = 0.0

    def observe(self, up: bool, now: float) -> None:
        """Record that the link is up or down from now on."""
        self.value = self.at(now)
        self.up, self.since = up, now

    def at(self, now: float) -> float:
        """Return the availability at a given time, from 0 to 1."""
        weight = math.exp(-max(0.0, now - self.since) / AVAILABILITY_TAU_S)
        return self.value * weight + (1.0 if self.up else 0.0) * (1 - weight)


@dataclass(slots=True)
class Reliability:
    """Estimates the share of a link's attempts that succeed, as the mean of a Beta distribution.

    Old attempts count less and less, so the estimate of an idle link returns to its initial value.
    """

    successes: float = PRIOR_SUCCESSES
    failures: float = PRIOR_FAILURES
    since: float = 0.0

    def observe(self, success: bool, now: float, count: int = 1) -> None:
        """Record the success or failure of `count` attempts that got a session."""
        self._fade(now)
        if success:
            self.successes += count
        else:
            self.failures += count
        total = self.successes + self.failures
        if total > EVIDENCE_MAX:
            self.successes *= EVIDENCE_MAX / total
            self.failures *= EVIDENCE_MAX / total

    @property
    def value(self) -> float:
        """The estimated share of successful attempts, from 0 to 1, as of the last attempt."""
        return self.successes / (self.successes + self.failures)

    @property
    def samples(self) -> int:
        """The number of recent attempts on which the value is based; 0 if it is only the prior."""
        return max(0, round(self.successes + self.failures - PRIOR_SUCCESSES - PRIOR_FAILURES))

    def _fade(self, now: float) -> None:
        keep = 0.5 ** ((now - self.since) / HALF_LIFE_S) if now > self.since else 1.0
        self.successes = PRIOR_SUCCESSES + (self.successes - PRIOR_SUCCESSES) * keep
        self.failures = PRIOR_FAILURES + (self.failures - PRIOR_FAILURES) * keep
        self.since = now


@dataclass(slots=True)
class Capacity:
    """Estimates a link's capacity from the messages accepted in each second, and from how long all slots were taken."""

    bin_began: float = 0.0
    accepted: int = 0
    full: bool = False
    full_since: float = 0.0
    full_s: float = 0.0
    """For how many seconds of the current measuring interval all slots were taken, counted up to `full_since`."""
    proofs: deque[tuple[float, float]] = field(default_factory=lambda: deque(maxlen=BINS_KEPT))
    """The end time and the messages a second of each recent measuring interval in which the link was at its limit."""
    best: deque[tuple[float, float, int]] = field(default_factory=lambda: deque(maxlen=int(BEST_KEPT_S / BIN_S)))
    """The end time, the rate (messages a second) and the message count of each recent measuring interval with mail."""
    saturated: bool = False
    """Whether all slots were taken for nearly all of the last measuring interval."""
    known_mps: float = CAPACITY_PRIOR_MPS
    known: bool = False
    known_until: float = -math.inf
    """The time until which the cached estimate of the capacity is valid."""

    def observe_accepted(self, now: float, count: int = 1) -> None:
        """Record that the hop accepted `count` messages."""
        if now - self.bin_began >= BIN_S:
            self._roll(now)
        self.accepted += count

    def observe_full(self, full: bool, now: float) -> None:
        """Record whether all slots are taken from now on."""
        if now - self.bin_began >= BIN_S:
            self._roll(now)
        if self.full and now > self.full_since:
            self.full_s += now - self.full_since
        self.full, self.full_since = full, now

    def proven(self, now: float) -> bool:
        """Return True if the capacity is measured and not assumed, because the link was full within `PROOF_KEPT_S`."""
        self._learn(now)
        return self.known

    def at(self, now: float) -> float:
        """Return the estimated capacity in messages a second."""
        self._learn(now)
        return self.known_mps

    def sustained(self, now: float) -> float:
        """Return the measured messages a second: the mean while the link was full, otherwise the best second, or 0."""
        if self.proven(now):
            return sum(rate for _, rate in self.proofs) / len(self.proofs)
        return self._best(now)

    def count_lately(self, now: float) -> int:
        """Count the messages that were accepted in the last `BEST_KEPT_S`."""
        return self.accepted + sum(count for when, _, count in self.best if now - when < BEST_KEPT_S)

    def estimate_times(self, now: float) -> list[float]:
        """Return about when the latest messages were accepted, in order. Those of one interval are spaced evenly."""
        bins = [(when - count / rate, when, count) for when, rate, count in self.best]
        bins.append((self.bin_began, min(now, self.bin_began + BIN_S), self.accepted))
        return sorted(end - (end - began) * at / count for began, end, count in bins for at in range(count))

    def _best(self, now: float) -> float:
        return max((rate for when, rate, _ in self.best if now - when <= BEST_KEPT_S), default=0.0)

    def _learn(self, now: float) -> None:
        if now < self.known_until:
            return
        self._roll(now)
        self.known_until = now + BIN_S
        self.known = bool(self.proofs) and now - self.proofs[-1][0] <= PROOF_KEPT_S
        self.known_mps = max(UNPROVEN_GROWTH * self._best(now), CAPACITY_PRIOR_MPS)
        if self.known:
            proven = self.sustained(now)
            limit = proven * 2 ** ((now - self.proofs[-1][0]) / PROOF_DOUBLES_S)
            self.known_mps = max(proven, min(limit, self.known_mps))

    def _roll(self, now: float) -> None:
        """Close the current measuring interval (bin) if it has lasted `BIN_S`, and record its rate.

        A much longer bin is taken to have been mostly idle, unless nearly all of its time had no free slot.
        """
        length_s = now - self.bin_began
        if length_s < BIN_S:
            return
        full_s = self.full_s + (max(0.0, now - self.full_since) if self.full else 0.0)
        self.saturated = proof = full_s >= FULL_SHARE_MIN * length_s
        if self.accepted:
            rate = self.accepted / (length_s if proof or length_s < 2 * BIN_S else BIN_S)
            self.best.append((now, rate, self.accepted))
            if proof:
                self.proofs.append((now, rate))
        if self.accepted or not proof:  # a slow link's bin lasts until a message was accepted
            self.bin_began, self.accepted, self.full_s, self.full_since = now, 0, 0.0, now
        self.known_until = -math.inf


@dataclass(slots=True)
class Speed:
    """Estimates the messages a second that a link finishes while it has work.

    Each reply gives a sample: the rate at which messages were accepted since shortly before it began. A fixed interval
    would not do, because slow hosts answer in spurts.
    """

    mps: float = SPEED_FIRST_MPS
    _replies: deque[tuple[float, int]] = field(default_factory=deque)
    """The time and the number of the acceptances that the last sample has counted."""
    _count: int = 0
    _samples: float = 0.0
    """The number of recent samples, which fades with time. The first ones after a pause therefore count more."""

    def observe(self, latency_s: float, count: int, now: float) -> None:
        """Record that `count` messages were accepted after this mean latency."""
        replies, span_s = self._replies, SPEED_SPAN * (latency_s if latency_s > TYPICAL_MIN_S else TYPICAL_MIN_S)
        passed_s = now - replies[-1][0] if replies else math.inf
        while replies and replies[0][0] <= now - span_s:
            self._count -= replies.popleft()[1]
        replies.append((now, count))
        self._count += count
        self._samples = self._samples * math.exp(-passed_s / SPEED_TAU_S) + 1
        sample_mps = max(SPEED_SPAN, self._count - 0.5) / span_s  # the span ends at a reply, which counts half
        self.mps += (sample_mps - self.mps) * max(SPEED_WEIGHT_MIN, 1 / self._samples)


@dataclass(slots=True)
class Latency:
    """Tracks the seconds that a link takes from the MAIL command to the final reply."""

    typical: float | None = None
    """A moving geometric mean of the latency, on which a single slow reply has little effect."""
    round_trip_s: float = math.inf
    """The network's round-trip time, as measured by the last probe or by any quicker transaction since then."""
    least_s: float = math.inf
    """The latency of a transaction that waits behind no other. Only one that was alone on its link can raise it."""

    def observe(self, latency_s: float) -> None:
        """Record the latency of one transaction."""
        if latency_s < self.least_s:
            self.least_s = latency_s
        if latency_s < self.round_trip_s:
            self.round_trip_s = latency_s
        positive_s = latency_s if latency_s > TYPICAL_MIN_S else TYPICAL_MIN_S
        typical = self.typical or positive_s
        self.typical = typical * (positive_s / typical) ** TYPICAL_WEIGHT


@dataclass(slots=True)
class Delay:
    """A moving average of the seconds that a message takes on a link. A failed attempt counts as `FAILURE_S`."""

    mean: float = 0.0
    seen_at: float = -math.inf
    since_outlier: int = OUTLIER_GAP
    """The number of replies since the last one that was much slower than the mean, up to `OUTLIER_GAP`."""

    def observe(self, delay_s: float, now: float, *, failed: bool = False) -> None:
        """Record the delay of an attempt that has ended. A single slow success among normal ones is ignored."""
        if delay_s > OUTLIER_MIN_S and delay_s > OUTLIER_FACTOR * self.mean and not failed:
            single, self.since_outlier = self.since_outlier >= OUTLIER_GAP, 0
            if single:
                return
        elif self.since_outlier < OUTLIER_GAP:
            self.since_outlier += 1
        if now > self.seen_at:
            self.mean += (delay_s - self.mean) * (1 - math.exp((self.seen_at - now) / DELAY_TAU_S))
        self.seen_at = now

    def ease(self, unused_s: float) -> float:
        """Return a factor for the link's share of mail: 1 without delay, and less for a slower link.

        The known delay fades almost completely while the link is unused. A slow link therefore gets a single message
        now and then, which shows whether it is still slow.
        """
        faded_s = self.mean * math.exp(-unused_s / DELAY_TAU_S)
        delay_s = max(faded_s, DELAY_KEPT_S * self.mean / (1 + self.mean))
        return float((1 + delay_s / DELAY_SCALE_S) ** -DELAY_EXPONENT)
