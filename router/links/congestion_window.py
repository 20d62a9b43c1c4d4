"""Decides how many transactions may run at once on a link to a next hop.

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
   round, which becomes the new baseline. All nodes do this at the same instants by the wall clock, because each would
   otherwise take the queue that the others cause for the hop's normal latency.

A window that this node does not fill says nothing about the next hop, and does not grow (RFC 7661). An idle
window may be set to a remembered size (`router.links.warm_start`).
"""

import math
from dataclasses import dataclass, field

from router.decay import decay

SLACK = 1.1
"""The size that fits a hop is `size * SLACK * baseline / latency + queued`. A higher value keeps a longer queue."""
STANDARD_ERRORS = 2.0
"""Two mean latencies that differ by fewer standard errors are equal. With a higher value, a queue is noticed later."""
VARIANCE_REPLIES = 50
"""The number of recent replies from which the variance of a link's latency is estimated."""
FIRST_REPLIES = 6
"""How many transactions of a new link are averaged for its first baseline. With more, it may include a queue."""
TRIPLES_MAX = 20
"""A new window triples in each round up to this size, and then doubles.

Many hosts allow 20 connections. With a higher value, they have to refuse more.
"""
AHEAD_MAX = 4
"""A new window doubles only up to `AHEAD_MAX * messages that the hop works on`. With more, it overshoots further.

The factor is above 2 because that number lags behind, and because new connections need a handshake first.
"""
CHECK_REPLIES_MIN = 8
"""The least number of replies from which a new baseline is measured. With more, the window stays halved for longer."""
CHECK_LONG_S = 8.0
"""A check of the baseline needs only one round of replies after this time. With more, slow hosts recover later."""
CHECK_SLOW_S = 30.0
"""The time between two checks of the baseline while slow replies limit the window.

Checks begin at multiples of this time by the wall clock, so that the nodes need no messages to agree on the instants.
With a higher value, the window stays small for longer after a host has become slower for everybody.
"""
CHECK_FILLED_S = 300.0
"""The time between two checks of the baseline while the window is only full."""
SAME_TIME_S = 1e-4
"""Times that differ by less are equal. The start of a transaction is computed from its latency, and so is rounded."""


@dataclass(slots=True)
class LogLatencies:
    """The number and the sum of the logarithms of some latencies."""

    count: int = 0
    total: float = 0.0

    @property
    def mean(self) -> float:
        """The mean of the logarithms. There must be at least one."""
        return self.total / self.count

    def add(self, log_latency: float) -> None:
        self.count += 1
        self.total += log_latency


@dataclass(slots=True)
class CongestionWindow:
    """Adapts the number of simultaneous transactions on a link, `size`, to what the next hop can work on at once.

    Its times (`wall_s`) are those of a clock on which all nodes roughly agree.
    """

    size: int
    size_max: int
    queued: float
    """How many messages should wait at the next hop, so that it is never idle."""
    latency_floor_s: float
    """Shorter latencies count as this value, so that the jitter of a fast host is not taken for a queue."""
    starting: bool = True
    """True until the next hop has first shown a queue or failed. Until then the window grows with every reply."""

    # -- all replies --
    _reply_count: int = 0
    _last_log_latency: float = 0.0
    _variance: float = 0.0
    """The variance of the latency's logarithm.

    It is computed from the differences between consecutive replies, so that a lasting change hardly raises it.
    """

    # -- the current round --
    _round: LogLatencies = field(default_factory=LogLatencies)
    _round_size: int = 0
    """The size of the window when the first reply of the round arrived."""
    _was_filled: bool = False
    """Whether as many transactions have been in flight during the round as the window allows."""

    # -- the baseline --
    _baseline: LogLatencies = field(default_factory=LogLatencies)
    _first_until: float = math.inf
    """The transactions that began before this time form the first baseline.

    They are chosen by their start, because the first replies to arrive would be the quickest ones.
    """
    _first_replies: int = TRIPLES_MAX
    """The first baseline is complete after this many replies."""
    _size_before_check: int = 0
    """The size to restore after the window was halved to check the baseline; 0 at other times."""
    _check_at: float = math.inf
    """When the baseline is next checked, or when the current check began."""

    # -- the start --
    _worked_on: float = 0.0
    """How many messages the hop works on by Little's law: the replies within about one baseline latency."""
    _worked_on_at: float = -math.inf

    @property
    def settled(self) -> bool:
        """Whether the window has reached the next hop's limit or `size_max`, and is not halved for a check."""
        return not self._size_before_check and (not self.starting or self.size >= self.size_max)

    @property
    def is_new(self) -> bool:
        """Whether no transaction has succeeded or failed yet."""
        return self.starting and not self._reply_count

    @property
    def baseline_s(self) -> float:
        """The typical latency at a small window, or infinity before the first reply."""
        return math.exp(self._baseline.mean) if self._baseline.count else math.inf

    def note_filled(self) -> None:
        """Record that as many transactions are in flight as the window allows."""
        self._was_filled = True

    def observe(self, latency_s: float, wall_s: float) -> None:
        """Record a successful transaction, and adjust the window if that completes a round.

        A round is one window's worth of replies. Their latency is compared with the baseline, the latency at a small
        window, which is measured again now and then in a check.
        """
        log_latency = math.log(max(latency_s, self.latency_floor_s))
        began_at = wall_s - latency_s
        self._count_reply(log_latency)
        if self._size_before_check:
            self._continue_check(log_latency, began_at, wall_s)
            return
        if wall_s >= self._check_at:
            self._begin_check(wall_s)
            return
        self._round.add(log_latency)
        self._round_size = self._round_size or self.size
        if self._reply_count <= self._first_replies:
            self._extend_first_baseline(log_latency, began_at, wall_s)
        if self.starting and self._was_filled and self.size < self.size_max:
            self._grow_quickly(wall_s)
        if self._round.count >= self._round_size:
            self._end_round(wall_s)

    def shrink(self) -> None:
        """Reduce the window by one, after a 421 reply, a timeout or a lost connection."""
        self.starting = False
        # While the window is halved for a measurement, reduce the size to which it will return.
        if self._size_before_check:
            self._size_before_check = max(1, self._size_before_check - 1)
        else:
            self.size = max(1, self.size - 1)
            self._begin_round()

    def reopen(self, size: int) -> None:
        """Start again from a small window after an outage. The baseline is kept, so late replies cannot replace it."""
        self.starting = True
        self._restart_at(size)

    def rebase(self, latency_s: float) -> None:
        """Take a latency as the new baseline, because the hop has become that slow without any queue."""
        self._baseline = LogLatencies(1, math.log(max(latency_s, self.latency_floor_s)))
        self.reopen(self.size)

    def resume(self, size: int) -> None:
        """Set the window to the size that the host took in an earlier backlog, and let it grow again from there."""
        if size != self.size:
            self.reopen(size)
            if self._reply_count < FIRST_REPLIES:  # wait for more replies, since the quickest ones come first
                self._first_replies = max(TRIPLES_MAX, 2 * size)

    def _count_reply(self, log_latency: float) -> None:
        """Count a reply, and update the variance of the latency's logarithm.

        The variance is estimated from consecutive replies, so that a lasting change of the latency hardly raises it.
        """
        if self._reply_count:
            sample = (log_latency - self._last_log_latency) ** 2 / 2
            weight = 1 / min(self._reply_count, VARIANCE_REPLIES)
            self._variance += (sample - self._variance) * weight
        self._last_log_latency = log_latency
        self._reply_count += 1

    # -- the start -----------------------------------------------------------------------------------------------------

    def _extend_first_baseline(self, log_latency: float, began_at: float, wall_s: float) -> None:
        """Add one of a new link's replies to the baseline, if its transaction began while the window was small.

        The baseline is the hop's latency without a queue, with which later replies are compared.
        """
        is_first = self._reply_count == 1
        is_window_small = not self._was_filled or self.size < FIRST_REPLIES
        if is_first or (self._reply_count <= FIRST_REPLIES and is_window_small):
            self._first_until = wall_s
        if is_first or began_at < self._first_until - SAME_TIME_S:
            self._baseline.add(log_latency)

    def _grow_quickly(self, wall_s: float) -> None:
        """Grow a full window for one reply, while the hop has not shown a queue yet.

        This is like TCP's slow start. `_worked_on` estimates how many messages the hop processes at once.
        """
        self._worked_on = 1 + self._worked_on * decay(wall_s - self._worked_on_at, self.baseline_s)
        self._worked_on_at = wall_s
        if self.size < TRIPLES_MAX:
            self.size = min(self.size + 2, TRIPLES_MAX, self.size_max)
        elif self.size < AHEAD_MAX * self._worked_on:
            self.size += 1

    # -- rounds --------------------------------------------------------------------------------------------------------

    def _begin_round(self) -> None:
        self._round = LogLatencies()
        self._round_size = 0
        self._was_filled = False

    def _end_round(self, wall_s: float) -> None:
        """Resize the window after a round (one window's worth) of replies, halfway to the size that fits the hop.

        Replies that are slower than the baseline latency, beyond statistical noise, show a queue at the hop. Clearly
        quicker ones become the new baseline.
        """
        size = self._round_size
        slowdown = self._round.mean - self._baseline.mean
        noise = STANDARD_ERRORS * math.sqrt(self._variance * (1 / self._round.count + 1 / self._baseline.count))
        is_baseline_incomplete = self._reply_count < self._first_replies
        # In a window that has just grown or was resumed, quick replies are overrepresented: slow ones are to come.
        is_growing = self.size > size or (is_baseline_incomplete and self._reply_count >= TRIPLES_MAX)
        if slowdown < -noise and not is_growing:
            self._baseline = self._round
        proven_slowdown = 0.0 if is_baseline_incomplete and is_growing else max(0.0, slowdown - noise)
        fitting = int(self._compute_fitting_size(proven_slowdown))
        if fitting < size:
            self.starting = False
            self.size = min(self.size, (size + fitting) // 2)
        elif self._was_filled:
            self.size = min(self.size_max, max(self.size, (size + fitting + 1) // 2))
        self._plan_check(slowdown, fitting, wall_s)
        self._begin_round()

    def _compute_fitting_size(self, slowdown: float) -> float:
        """Return the window that keeps a short queue, if the round was slower than the baseline by this logarithm."""
        return self._round_size * SLACK * math.exp(-slowdown) + self.queued

    # -- checks of the baseline ----------------------------------------------------------------------------------------

    def _plan_check(self, slowdown: float, fitting: int, wall_s: float) -> None:
        """Schedule the next check, in which the window is halved to measure the hop's latency without a queue.

        None is needed while the window limits nothing. The time is a round one, so that all nodes check together.
        """
        is_slow = self._compute_fitting_size(slowdown) < self._round_size + 1  # a larger window would hardly help
        # Half of a window that is far too large still makes mail wait, and that wait would become the baseline.
        is_near_fitting = self._round_size <= fitting + self.queued
        is_limiting = is_slow or self._was_filled
        if is_limiting and self.settled and is_near_fitting:
            every_s = CHECK_SLOW_S if is_slow else CHECK_FILLED_S
            self._check_at = (wall_s // every_s + 1) * every_s
        else:
            self._check_at = math.inf

    def _begin_check(self, wall_s: float) -> None:
        """Halve the window for one round of replies, to measure the hop's latency without a queue."""
        self._size_before_check = self.size
        self.size = max(1, self.size // 2)
        self._check_at = wall_s
        self._begin_round()

    def _continue_check(self, log_latency: float, began_at: float, wall_s: float) -> None:
        """Count a reply while the window is halved to measure the latency without a queue (the baseline).

        After enough replies, they become the new baseline and the window gets its size back.
        """
        if began_at < self._check_at:
            return
        self._round.add(log_latency)
        has_enough = self._round.count >= CHECK_REPLIES_MIN or wall_s >= self._check_at + CHECK_LONG_S
        if has_enough and self._round.count >= self._size_before_check:
            self._baseline = self._round
            self._restart_at(self._size_before_check)

    def _restart_at(self, size: int) -> None:
        """Begin a round with a window of this size, and cancel any check."""
        self.size = min(size, self.size_max)
        self._size_before_check = 0
        self._check_at = math.inf
        self._begin_round()
