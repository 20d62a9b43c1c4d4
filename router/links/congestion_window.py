"""Decides how many transactions may run at once on a link to a next hop. This module does no I/O.

More transactions help until the next hop makes them wait in a queue. A short queue keeps the hop busy. In a long one,
mail only waits where it can no longer take another path. A queue shows as replies that are slower than they were with
a small window. But the reply times of real hosts also vary widely without any queue, so the window compares averages:

1. A round is as many replies as the window is large. Its mean is compared with the baseline, which is the mean at a
   small window. The means are of logarithms, so that single slow replies hardly count, and a difference counts only as
   far as it exceeds two standard errors.
2. By Little's law, the hop works on `size x baseline / latency` messages, and the others wait. After each round the
   window moves halfway to that number plus a short queue.
3. A new window grows with every reply, until the first round that shows a queue. That round ends late, because its
   replies wait. So a large window grows only while the rate of replies keeps up with it.
4. Slow replies can also mean that the hop has become slower for everybody. So the window is halved now and then for one
   round, which becomes the new baseline. All relays do this at the same instants by the wall clock, because each would
   otherwise take the queue that the others cause for the hop's normal latency.

A window that this node does not fill says nothing about the next hop, and does not grow (RFC 7661). An idle
window may be set to a remembered size (`router.links.warm_start`).
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

SLACK = 1.1
"""Replies may be slower than the baseline by this factor before that counts as a queue at the next hop."""
STANDARD_ERRORS = 2.0
"""Two mean latencies that differ by fewer standard errors than this are considered equal."""
VARIANCE_REPLIES = 50
"""The number of recent replies from which the variance of a link's latency is estimated."""
FIRST_REPLIES = 6
"""How many transactions of a new link are averaged for its first baseline latency."""
TRIPLES_MAX = 20
"""A new window triples in each round up to this size, and then doubles.

Many hosts allow 20 connections, and slower growth means that they have to refuse fewer.
"""
AHEAD_MAX = 4
"""A new window doubles only up to this many times the number of messages that the next hop has been working on.

The factor is above 2 because that number lags behind, and because new connections need a handshake first.
"""
CHECK_REPLIES_MIN = 8
"""The least number of replies from which a new baseline latency is measured while the window is halved."""
CHECK_SLOW_S, CHECK_FILLED_S = 30.0, 300.0
"""The time between two measurements of the baseline: while slow replies limit the window, and while it is only full.

They begin at multiples of these times by the wall clock, so that the relays need no messages to agree on the instants.
"""
SAME_TIME_S = 1e-4


@dataclass(slots=True)
class LogLatencies:
    """The number and the sum of the logarithms of some latencies."""

    count: int = 0
    total: float = 0.0

    @property
    def mean(self) -> float:
        """The mean of the logarithms. There must be at least one."""
        return self.total / self.count


@dataclass(slots=True)
class CongestionWindow:
    """Adapts the number of simultaneous transactions on a link, `size`, to what the next hop can work on at once."""

    size: int
    size_max: int
    queued: float
    """How many messages should wait at the next hop, so that it is never idle."""
    latency_floor_s: float
    """Shorter latencies count as this value, so that the jitter of a fast host is not taken for a queue."""
    starting: bool = True
    """True until the next hop has first shown a queue or failed. Until then the window grows with every reply."""
    _filled: bool = False
    _worked_on: float = 0.0
    """How many messages the hop works on by Little's law: the replies within about one baseline latency."""
    _worked_on_at: float = -math.inf
    _baseline: LogLatencies = field(default_factory=LogLatencies)
    _round: LogLatencies = field(default_factory=LogLatencies)
    _round_size: int = 0
    """The size of the window when the first reply of the current round arrived."""
    _variance: float = 0.0
    """The variance of the latency's logarithm.

    It is computed from the differences between consecutive replies, so that a lasting change hardly raises it.
    """
    _first_until: float = math.inf
    """The transactions that began before this time form the first baseline latency.

    They are chosen by their start, because the first replies to arrive would be the quickest ones.
    """
    _first_replies: int = TRIPLES_MAX
    """The first baseline is complete after this many replies."""
    _last: float = 0.0
    _seen: int = 0
    _size_before_check: int = 0
    """The size to restore after the window was halved to measure the baseline latency; 0 at other times."""
    _check_at: float = math.inf
    """When the baseline latency is next measured, or when the current measurement began."""

    @property
    def settled(self) -> bool:
        """Whether the window has reached the next hop's limit or `size_max`, and is not halved for a measurement."""
        return not self._size_before_check and (not self.starting or self.size >= self.size_max)

    @property
    def is_new(self) -> bool:
        """Whether no transaction has succeeded or failed yet."""
        return self.starting and not self._seen

    @property
    def baseline_s(self) -> float:
        """The typical latency at a small window, or infinity before the first reply."""
        return math.exp(self._baseline.mean) if self._baseline.count else math.inf

    def note_filled(self) -> None:
        """Record that as many transactions are in flight as the window allows."""
        self._filled = True

    def observe(self, latency_s: float, wall_s: float) -> None:
        """Record a successful transaction. `wall_s` is the time on a clock on which all relays roughly agree."""
        value = math.log(latency_s if latency_s > self.latency_floor_s else self.latency_floor_s)
        if seen := self._seen:
            weight = 1 / (seen if seen < VARIANCE_REPLIES else VARIANCE_REPLIES)
            self._variance += ((value - self._last) ** 2 / 2 - self._variance) * weight
        self._last, self._seen = value, seen + 1
        if self._size_before_check and wall_s - latency_s < self._check_at:
            return  # this transaction began before the window was halved
        self._round.count += 1
        self._round.total += value
        if self._size_before_check:
            if self._round.count >= max(self._size_before_check, CHECK_REPLIES_MIN):
                self._end_check()
            return
        if wall_s >= self._check_at:
            self._size_before_check, self.size, self._check_at = self.size, max(1, self.size // 2), wall_s
            self._begin_round()
            return
        self._round_size = self._round_size or self.size
        if seen < self._first_replies:
            if not seen or (seen < FIRST_REPLIES and (not self._filled or self.size < FIRST_REPLIES)):
                self._first_until = wall_s
            if not seen or wall_s - latency_s < self._first_until - SAME_TIME_S:
                self._baseline = LogLatencies(self._baseline.count + 1, self._baseline.total + value)
        if self.starting and self._filled and self.size < self.size_max:
            self._worked_on = 1 + self._worked_on * math.exp(min(0.0, self._worked_on_at - wall_s) / self.baseline_s)
            self._worked_on_at = wall_s
            if self.size < TRIPLES_MAX:
                self.size = min(self.size + 2, TRIPLES_MAX, self.size_max)
            elif self.size < AHEAD_MAX * self._worked_on:
                self.size += 1
        if self._round.count >= self._round_size:
            self._adjust(wall_s)

    def shrink(self) -> None:
        """Reduce the window by one, after a 421 reply, a timeout or a lost connection."""
        self.starting = False
        if self._size_before_check:
            self._size_before_check = max(1, self._size_before_check - 1)
        else:
            self.size = max(1, self.size - 1)
            self._begin_round()

    def reopen(self, size: int) -> None:
        """Start again from a small window after an outage. The baseline is kept, so late replies cannot replace it."""
        self.size, self.starting = min(size, self.size_max), True
        self._size_before_check, self._check_at = 0, math.inf
        self._begin_round()

    def resume(self, size: int) -> None:
        """Start again from a remembered size, unless the window has that size."""
        if size != self.size:
            self.reopen(size)
            if self._seen < FIRST_REPLIES:  # a whole window begins at once, and its quickest replies come first
                self._first_replies = max(TRIPLES_MAX, 2 * size)

    def _adjust(self, wall_s: float) -> None:
        """Compare the finished round with the baseline, and move the window halfway to the size that fits."""
        baseline, replies, size = self._baseline, self._round, self._round_size
        slower = replies.mean - baseline.mean
        chance = STANDARD_ERRORS * math.sqrt(self._variance * (1 / replies.count + 1 / baseline.count))
        # In a window that has just grown or was resumed, quick replies are overrepresented: slow ones are to come.
        growing = self.size > size or TRIPLES_MAX <= self._seen < self._first_replies
        if slower < -chance and not growing:
            self._baseline = replies
        if self._seen < self._first_replies and growing:
            chance = math.inf  # the baseline and the variance are not complete yet
        fitting = int(size * SLACK * math.exp(min(0.0, chance - slower)) + self.queued)
        if fitting < size:
            self.starting, self.size = False, min(self.size, (size + fitting) // 2)
        elif self._filled:
            self.size = min(self.size_max, max(self.size, (size + fitting + 1) // 2))
        slow = size * SLACK * math.exp(-slower) + self.queued < size + 1  # a larger window would probably not help
        every_s = CHECK_SLOW_S if slow else CHECK_FILLED_S
        # Half of a window that is far too large still makes mail wait, and that wait would become the baseline.
        is_due = (slow or self._filled) and self.settled and size <= fitting + self.queued
        self._check_at = (wall_s // every_s + 1) * every_s if is_due else math.inf
        self._begin_round()

    def _end_check(self) -> None:
        """Take the round with the halved window as the new baseline, and restore the window."""
        self._baseline, self.size = self._round, min(self._size_before_check, self.size_max)
        self._size_before_check, self._check_at = 0, math.inf
        self._begin_round()

    def _begin_round(self) -> None:
        self._round, self._round_size, self._filled = LogLatencies(), 0, False
