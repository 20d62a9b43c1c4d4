"""Learns from a host's refusals how fast, and on how many connections, it accepts mail.

A refusal about the rate begins a *pause*, in which single messages test the host at growing intervals. The pause ends
when one is accepted. One pause teaches nothing, because a passing fault looks the same. If others follow while mail
keeps waiting, the node sends at the rate that the host was seen to accept, pause included. That needs no guess of the
period over which the host counts.

The rate then grows with the cube of the time since the last pause, as in TCP CUBIC (RFC 9438). It stays just under the
limit for a while, and twice as long each time that the growth has met the limit again. It is dropped within minutes if
the host no longer objects.

A host is *closed* when a pause has lasted some seconds: the rest of its minute is used up, or it has locked the account
out. Tests may prolong a lock-out, so a pause that outlasts a minute has *quiet times* without any. If the host accepts
mail after one, the next pause begins with it. The nodes need no agreement on them, because their pauses begin together.
"""

import math
from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

from gossip.linkstate import LimitUse
from router.limits.limit import PACED_MAX_S
from router.limits.pace import SLACK_S
from router.pause import Pause


class QuietTime(NamedTuple):
    """A time without tests, which begins when a pause has lasted for `after_s`."""

    after_s: float
    length_s: float


class Turn(NamedTuple):
    """A message that the host has not throttled, and how much of the rate it has used."""

    at: float
    cost: int


MICRO = 10**6
TRIAL_MIN_S = 0.05
"""The shortest gap between two test messages in a pause. With a higher value, the end of a pause is noticed later."""
TRIAL_FIRST_S = 0.25
"""The first gap, unless the learned rate is quicker. With a lower value, each pause has more refusals."""
TRIAL_BATCH_S = 1.0
"""The gap after a refused batch is a quarter of its time at the learned rate, up to this time."""
TRIAL_SOON_S = 10.0
"""The gap is a quarter of the pause so far for each node, up to this time. Later it is a fifteenth of the pause."""
TRIAL_LAST_S = 1.0
"""A quiet time begins with a last test, unless there was one within this time."""
TRIAL_MAX_S = 600.0
"""The longest gap between two test messages. With a higher value, a host whose quota is used up sees fewer tests."""
LONG_PAUSE_S = 90.0
"""A host that refuses mail for longer has no rate to be learned: its quota is used up, or it is out of order."""
CLOSED_S = 4.0
"""A host is closed after a pause of this length. With a lower value, more urgent mail goes to backup hosts."""
GAP_MAX_S = 20.0
"""The longest gap that a learned rate puts after a transaction, unless a single recipient takes longer.

With a higher value, a rate that was estimated too low stops all mail for longer.
"""
QUIET_TIMES = (QuietTime(62, 35), QuietTime(130, 70), QuietTime(600, 330))
"""These outlast lock-outs of 30 seconds, one minute and five minutes."""
CROWDED_S = 8.0
"""While other nodes have all connections of a host, a pause counts as at most this long, so tests are 2 s apart."""
DECREASE = 0.985
"""Each pause multiplies a learned rate by this factor. With a higher value, more refusals are needed to slow down.

The step is small, because many refusals only mean that several nodes have sent at once. The mean since the last pause
would be too low, because the node has been below the limit for most of that time.
"""
DECREASE_CLOSED = 0.85
"""The factor after a pause in which the host was closed. Such a pause costs so much that the next should be far off."""
RESTART_MPS = 6.0
"""After a pause, a node that has no rate yet begins at this one. Messages that begin together are refused together."""
RESTART_DOUBLING_S = 0.25
"""That rate doubles in this time, as in the slow start of TCP, until a measurement can have ended."""
MEASURE_S = 1.5
"""A rate is measured over at least this time. In a shorter one, chance decides which replies are counted."""
MEASURE_MESSAGES = 4
"""A low rate is measured again over at least the time of this many messages, for the same reason."""
FAR_BELOW = 0.75
"""If the host accepts less than this share of the learned rate twice in a row, the rate falls to what it accepted.

Once is not enough, because that may have been a passing fault.
"""
DOUBLING_MIN_S = 12.0
"""The shortest time after a pause in which a learned rate doubles. A higher value corrects a low estimate later."""
DOUBLING_MESSAGES_MIN = 24
"""At a low rate, the shortest such time is that of this many messages for each node, since many nodes collide."""
DOUBLING_MAX_S = 330.0
"""The longest such time. With a higher value the host refuses less often, and a raised limit is noticed later."""
DOUBLING_SPANS = 4
"""The first such time is this many times that of the measurement, which is about the period of the host's limit."""
DOUBLING_FIRST_MAX_S = 165.0
"""The longest time in which a newly measured rate doubles.

The end of a long pause is noticed late, so such a rate may be a fifth too low.
"""
TESTED_DOUBLINGS = 0.03
"""A pause after this much growth confirms the limit. An earlier one suggests that the host's refusals are erratic."""
DOUBLINGS_MAX = 9.0
"""A learned rate is dropped when it has doubled this often without a pause."""
HEARD_S = 1.0
"""The other nodes hear of a lowered rate within this time. Until then, the mean with theirs must not raise it."""
IDLE_S = 0.3
"""If nothing was under way for this long, the time says nothing about the host's rate."""
GROW_FIRST_S = 1.0
"""The first wait before more connections are tried. Each failed test doubles the wait."""
GROW_MAX_S = 300.0
"""The longest such wait. With a higher value, a limit on connections that was lifted is noticed later."""
TEST_TIMEOUTS = 3
"""A test of a host that ignores surplus connections lasts this many of the last timeout, since the next is longer."""


class LearnedRate:
    """Pauses and paces one node's messages to a host that refuses mail because of its rate."""

    def __init__(self) -> None:
        self.rate = math.inf
        """The messages a second that this node sends at most. For some hosts, all counts here are of recipients."""
        self.settled = 0.0
        """The messages a second that the host was last seen to accept; 0 if there is no learned rate."""
        self.next_at = -math.inf
        """When the next message may begin."""
        self.is_paced = False
        """Whether a configured rate spaces the messages too, so that tests and the restart need not begin slowly."""
        self._began_at = -math.inf
        """When the last message began."""
        self._last_cost = 1
        self._relays = 1
        """How many nodes, with this one, have a backlog for the host."""

        # -- the pause --
        self.paused_at: float | None = None
        """When the current pause began; None if there is none."""
        self._not_before = -math.inf
        """The end of the wait that the host has asked for. No message tests the host before then."""
        self._refusing_since = -math.inf
        self._refusing_s = 0.0
        """For how long the host has refused the mail of all nodes, at the last refusal."""
        self._only_sender: str | None = None
        """The sender of all messages that were refused in this pause; None if they had several."""
        self._suspect: str | None = None
        """The only sender of the last pause, if the host then took another's mail. Once may be chance."""
        self._crowded = False
        """Whether the last refusal said that other nodes have all connections of the host."""
        self._quiet_s = 0.0
        """The length of the quiet time that follows the last refusal, or 0."""
        self._lockout_s = 0.0
        """The length of the quiet time that has ended the last pause, or 0."""
        self._resume_seen_at = -math.inf
        """When the reply arrived that ended the last pause."""

        # -- the measurement from the end of one pause to the end of a later one --
        self._measuring = False
        self._measured_at = -math.inf
        """When the measurement began."""
        self._taken = 0
        """The messages that were accepted since `_measured_at`."""
        self._largest = 1
        """The highest cost of a message that has begun since `_measured_at`."""
        self._last_period: deque[Turn] = deque()
        """The turns of the `PACED_MAX_S` up to the latest one. A host that closes may have counted them all."""
        self._account_count = 0
        """The messages of all nodes in such a time, until this node has measured the closed host itself."""
        self._disturbed_until = -math.inf
        """A measurement does not count if most of it lies before this time."""
        self._was_far_below = False

        # -- the growth since the last pause --
        self._resumed_at = -math.inf
        self._doubling_s = DOUBLING_MIN_S
        """The time after which the rate has doubled."""
        self._grown_from = math.inf
        """The rate before the last growth that met the limit."""
        self._doublings = 0.0

    @property
    def active(self) -> bool:
        """Whether messages are paused or paced."""
        return self.paused_at is not None or self.rate < math.inf

    @property
    def is_exhausted(self) -> bool:
        """Whether the host has refused mail for so long, or named so long a period, that backups should be used."""
        return self.paused_at is not None and self._refusing_s >= LONG_PAUSE_S

    def is_closed(self, now: float) -> bool:
        """Return True if the host has refused all mail for some seconds."""
        return self.paused_at is not None and self.paused_at + CLOSED_S <= now

    def has_no_turn_soon(self, now: float) -> bool:
        """Return True if the host is closed and no test is due, or if the next message must wait just as long."""
        return self.next_at > (now if self.is_closed(now) else now + CLOSED_S)

    def is_asked_to_wait(self, now: float) -> bool:
        """Return True during a wait that the host has asked for."""
        return now < self._not_before

    @property
    def _was_closed(self) -> bool:
        """Whether refused tests, or a quiet time, have made this pause a long one."""
        return self._refusing_s + self._quiet_s >= CLOSED_S

    @property
    def _is_for_one_sender(self) -> bool:
        """Whether this pause, like the last one, has met only the mail of the same sender."""
        return self._suspect is not None and self._suspect == self._only_sender

    def begin(self, now: float, idle_s: float, cost: int = 1) -> None:
        """Set the earliest time of the next message, as one begins that uses `cost` of the host's learned rate.

        During a pause after a refusal, messages are spaced as tests, and just after one they speed up gradually.
        `idle_s` is how long nothing was under way: idle time spoils the measurement of the host's rate.
        """
        self._began_at = now
        self._last_cost = cost
        self._largest = max(self._largest, cost)
        if self.paused_at is not None:
            had_waiting_mail = now < self.next_at + max(IDLE_S, self._compute_trial_gap_s())
            self._measuring &= had_waiting_mail
            self.next_at = now + max(self._compute_trial_gap_s(), 1 / self.rate)
        else:
            had_waiting_mail = min(idle_s, now - self.next_at) <= IDLE_S
            self._measuring &= had_waiting_mail
            if self.rate < math.inf:
                self.next_at = max(self.next_at, now - SLACK_S) + self._compute_gap_s(cost)
            elif (resumed_s := now - self._resumed_at) < MEASURE_S and not self.is_paced:
                rate = RESTART_MPS * 2 ** (resumed_s / RESTART_DOUBLING_S)
                self.next_at = max(self.next_at, now - SLACK_S) + 1 / rate

    def give_back(self, cost: int) -> None:
        """Shorten the gap after a message that has used less than `begin` was told."""
        if self.paused_at is None:
            self.next_at = max(self.next_at - cost / self.rate, self._not_before)

    def refuse(self, began: float, now: float, sender: str, *, long: bool, crowded: bool = False) -> None:
        """Pause sending, or prolong the pause, because the host has refused a message for exceeding its rate.

        `long` says that the reply names a period of an hour or more. `crowded` says that the host has no connection for
        this node, although this node has none open.
        """
        if began < self._resume_seen_at:
            return  # the message was already under way when the last pause ended
        # If all refused messages have one sender, the limit may be that sender's and not the host's.
        if self.paused_at is None:
            self.paused_at = now
            self._refusing_since = now
            self._only_sender = sender
        elif sender != self._only_sender:
            self._only_sender = None
        if long:
            self._refusing_since = min(self._refusing_since, now - LONG_PAUSE_S)
        self._refusing_s = now - self._refusing_since
        self._crowded = crowded
        self._quiet_s = 0.0
        self.next_at = max(now + self._compute_trial_gap_s(), self._not_before)

    def keep_quiet(self, now: float) -> None:
        """Move the next test message out of the quiet times, in which a throttling host gets no mail at all.

        Some hosts prolong a lock-out with every attempt. The test goes just before the quiet time, or else after it.
        """
        if self.paused_at is None or self._is_for_one_sender:
            return
        for after_s, length_s in (QuietTime(CLOSED_S, self._lockout_s), *QUIET_TIMES):
            begins_at = self._refusing_since + after_s
            if begins_at < self.next_at < begins_at + length_s:
                is_last_test_due = now < begins_at - TRIAL_LAST_S
                self.next_at = begins_at if is_last_test_due else begins_at + length_s
                self._quiet_s = 0.0 if is_last_test_due else length_s
                return

    def note_open_elsewhere(self, now: float) -> None:
        """Record that the host takes mail from the node that sends for this one, so the pause is not a long one."""
        self._refusing_since = max(self._refusing_since, now - CLOSED_S)

    def wait(self, seconds: float, now: float) -> None:
        """Let no message begin for as long as the host has asked (`Retry-After`)."""
        self._not_before = max(self._not_before, now + seconds)
        self.next_at = max(self.next_at, self._not_before)

    def accept(self, began: float, now: float, sender: str, cost: int = 1) -> None:
        """Record that the host accepted a message. If the message began during a pause, the pause ends.

        Sending pauses when the host throttles. At the end of a pause the rate is adjusted, unless the cause was a
        used-up quota or a limit for one sender. Such a limit is assumed if two pauses in a row have met only the mail
        of one sender, the `_suspect`, and another sender's message has ended both.
        """
        if self.paused_at is None:
            self.grow(now)
        elif began > self.paused_at and now >= self._not_before:
            was_closed = self._was_closed
            if self.is_exhausted:
                self.forget()
            elif sender == self._suspect or not self._is_for_one_sender:
                self._learn(began)
            self._suspect = None if sender == self._only_sender else self._only_sender
            self.paused_at = None
            self._resume_seen_at = now
            self._refusing_s = 0.0
            # If a time without any tests has ended this pause, the next pause gets one too. A very long one is not
            # repeated, because it has more likely outlasted an outage or a quota than a lock-out.
            self._lockout_s = self._quiet_s if self._quiet_s < LONG_PAUSE_S else 0.0
            # A test after a long gap may have needed a new session, so that the host has counted it late.
            self.next_at = (now if was_closed else self._began_at) + self._compute_gap_s(cost)
        self._taken += cost  # a message that ends a pause is paid for by the time after it
        self._remember(Turn(now, cost))

    def note_spent(self, began: float, now: float, cost: int) -> None:
        """Count a message that the host has refused for another reason, perhaps before it has looked at its rate.

        In a pause, such a message has tested nothing, so the next one follows at once.
        """
        if self.paused_at is None:
            self._taken += cost
            self._remember(Turn(now, cost))
        elif began >= max(self._began_at, self._refusing_since + self._refusing_s):
            self.next_at = max(self._not_before, min(self.next_at, began + TRIAL_MIN_S))

    def grow(self, now: float) -> None:
        """Raise the learned rate with the time since the host last throttled, to find out whether it allows more.

        The rate is dropped after `DOUBLINGS_MAX` doublings, and so is a pause that no mail has tested for long.
        """
        if self.paused_at is not None:
            if now > self.next_at + max(LONG_PAUSE_S, self._refusing_s):  # no mail has come to test the host
                self.forget()
        elif self.rate < math.inf:
            doublings = ((now - self._resumed_at) / self._doubling_s) ** 3
            if doublings < DOUBLINGS_MAX:
                self.rate = self.rate * 2 ** (doublings - self._doublings)
                self._doublings = doublings
            else:
                self.rate = math.inf
                self.settled = 0.0

    def forget(self) -> None:
        """Forget that the host has throttled: end any pause in sending, and drop the learned rate."""
        self.paused_at = None
        self.next_at = -math.inf
        self._not_before = -math.inf
        self._lockout_s = 0.0
        self.drop()

    def drop(self) -> None:
        """Drop the learned rate and the running measurement, but do not end a pause in sending."""
        self.rate = math.inf
        self.settled = 0.0
        self._measuring = False
        self._resumed_at = -math.inf

    def measure_again(self, after: float, account_count: int) -> None:
        """Drop the learned rate, because other nodes were sharing the host's limit while it was measured.

        They stop sending by the time `after`, and earlier measurements are ignored. This is done only once.
        `account_count` is what the host has taken from all nodes in about a minute.
        """
        if self._disturbed_until == -math.inf:
            self.rate = math.inf
            self.settled = 0.0
            self._disturbed_until = after
            self._account_count = account_count

    def merge_reports(self, others: Sequence[LimitUse], now: float, *, is_of_account: bool = False) -> None:
        """Move this node's learned rate to the mean of all nodes that have a backlog for the host.

        Nodes with different rates keep colliding at a host with a low limit, while equal rates fall into step. If this
        node has paused after a refusal but the host takes the others' mail, its next test message goes sooner.
        `is_of_account` says that the limit is for all nodes together.
        """
        previous_node_count = self._relays
        self._relays = 1 + len(others)
        if is_of_account and self._relays < previous_node_count:  # take over the parts of those that have finished
            self.rate *= previous_node_count / self._relays
        rates = [use.rate_micro / MICRO for use in others if use.rate_micro and not use.paused]
        if rates and self.rate < math.inf and self.paused_at is None:  # the rate of a paused node is about to fall
            mean = (self.rate + sum(rates)) / (1 + len(rates))
            self.rate = min(self.rate, mean) if now < self._resumed_at + HEARD_S else mean
        takes_their_mail = not all(use.paused for use in others)
        if self.paused_at is not None and takes_their_mail and now >= self._not_before:
            refusing_max_s = CROWDED_S if self._crowded else 0.0
            self._refusing_since = max(self._refusing_since, now - refusing_max_s)
            self._refusing_s = min(self._refusing_s, refusing_max_s)
            self.next_at = min(self.next_at, now + max(self._compute_trial_gap_s(), 1 / self.rate))

    def advertise(self, key: str) -> LimitUse:
        """Return the rate and the state of the pause, for the other nodes."""
        rate_micro = round(self.rate * MICRO) if self.rate < math.inf else 0
        return LimitUse(key, rate_micro=rate_micro, paused=self.paused_at is not None)

    def _learn(self, resumed_at: float) -> None:
        """Adjust the learned rate when a host that has throttled takes mail again.

        The first pause only starts a measurement. Later ones lower the rate, and once the measurement is long enough,
        the rate is checked against what the host has really accepted.
        """
        if not self._measuring:
            self._begin_measurement(resumed_at)
        else:
            self._slow_down()
        span_s = resumed_at - self._measured_at
        # Single recipients slip through while a batch is refused, so the count must cover several batches.
        covers_batches = self._taken >= MEASURE_MESSAGES * (self._largest - 1)
        if covers_batches and span_s >= max(MEASURE_S, MEASURE_MESSAGES / self.rate):
            # A measurement is ignored if other nodes were still sharing the limit for most of it.
            if self._measured_at + span_s / 2 > self._disturbed_until:
                self._use_measurement(span_s)
            self._begin_measurement(resumed_at)
        self._resumed_at = resumed_at
        self._doublings = 0.0

    def _begin_measurement(self, at: float) -> None:
        self._measuring = True
        self._measured_at = at
        self._largest = 1
        self._taken = 0

    def _slow_down(self) -> None:
        """Lower the learned rate after the host has throttled, and adjust the time in which it doubles again.

        If the rate's growth has hit the limit, it grows more slowly. If the refusal came without growth, it may have
        been chance, and the rate recovers sooner.
        """
        if self._doublings >= TESTED_DOUBLINGS:
            self._doubling_s *= 2
            self._grown_from = self.rate / 2**self._doublings
        elif self.rate < self._grown_from:  # otherwise the last growth has not been undone yet
            self._doubling_s /= 2
        self.rate = max(1 / LONG_PAUSE_S, (DECREASE_CLOSED if self._was_closed else DECREASE) * self.rate)
        shortest_s = max(DOUBLING_MIN_S, DOUBLING_MESSAGES_MIN * self._relays / self.rate)
        self._doubling_s = min(max(shortest_s, self._doubling_s), DOUBLING_MAX_S)

    def _use_measurement(self, span_s: float) -> None:
        """Set the rate to what the host has accepted in `span_s` seconds, unless the learned one is near that.

        An existing rate is replaced only if two measurements in a row are far below it, since one may be a passing
        fault.
        """
        self.settled = max(1 / LONG_PAUSE_S, self._taken / span_s)
        if self._was_closed:
            self.settled = max(self.settled, self._estimate_rate_before_pause())
            self._account_count = 0
        rate_before_growth = self.rate / 2**self._doublings
        far_below = self.settled < FAR_BELOW * rate_before_growth
        if self.rate == math.inf or (far_below and self._was_far_below):
            self.rate = self.settled + 0.5 / span_s  # a count of whole messages is short by a half on average
            self._doubling_s = min(DOUBLING_SPANS * span_s, DOUBLING_FIRST_MAX_S)
            far_below = False
        self._was_far_below = far_below

    def _remember(self, turn: Turn) -> None:
        if self._resume_seen_at == -math.inf:  # most hosts never throttle
            return
        self._last_period.append(turn)
        while self._last_period[0].at <= turn.at - PACED_MAX_S:
            self._last_period.popleft()

    def _estimate_rate_before_pause(self) -> float:
        """Return the rate at which a closed host has accepted mail in the period before it closed.

        A host that counts by the minute takes a burst, and then nothing. A measurement that has begun at a short pause
        within the burst sees only the rest of the minute, and is far too low.
        """
        own_count = sum(turn.cost for turn in self._last_period)
        return max(own_count, self._account_count / self._relays) / max(PACED_MAX_S, self._refusing_s)

    def _compute_gap_s(self, cost: int) -> float:
        return min(cost / self.rate, max(GAP_MAX_S, 1 / self.rate))

    def _compute_trial_gap_s(self) -> float:
        """Return the time between two messages that test whether a throttling host takes mail again.

        It grows with the length of the pause, and with the number of nodes that test too.
        """
        cluster_gap_s = 1 / (self.rate * self._relays)
        shortest_s = max(TRIAL_MIN_S, cluster_gap_s * math.sqrt(self._relays) / 4)
        # Tests start slowly, unless a configured rate spaces them anyway, or only one sender seems to be throttled.
        if not (self.is_paced or self._is_for_one_sender):
            shortest_s = max(shortest_s, min(1 / self.rate, TRIAL_FIRST_S) if self.settled else TRIAL_FIRST_S)
        by_pause_s = min(self._refusing_s * self._relays / 4, max(TRIAL_SOON_S, self._refusing_s / 15), TRIAL_MAX_S)
        by_cost_s = min(TRIAL_BATCH_S, (self._last_cost - 1) / self.rate / 4)
        return max(shortest_s, by_pause_s, by_cost_s)


class LearnedConnections:
    """Keeps one node to the number of connections that a host accepts, and tests from time to time for more.

    Tests that succeed follow each other every second and double the step, so a single refusal costs a few seconds.
    """

    def __init__(self) -> None:
        self.most = 0
        """The most connections that may be open; 0 if there is no limit."""
        self._proven = 0
        """During a test, the number that had worked before."""
        self._step = 0
        """During a test, by how many connections the number was raised; 0 at other times."""
        self._pause = Pause(GROW_FIRST_S)
        """The wait until the next test."""
        self._cut_at = -math.inf
        """When a refusal last lowered the number."""
        self._test_s = GROW_FIRST_S
        """How long a test must go without a refusal to count as a success."""

    @property
    def taken(self) -> int:
        """The connections that the host was seen to take. During a test, `most` is higher."""
        return self._proven if self._step else self.most

    def refuse(self, others: int, began: float, now: float, *, silent: bool = False) -> None:
        """Lower the limit on connections, because the host has refused one while `others` were open.

        The limit does not fall below the number that worked before a trial increase (`_proven`), and the next increase
        is put off. A `silent` host gave no reply, so its next trial must outlast the timeout.
        """
        if began > self._cut_at:  # otherwise the attempt was under way at the last refusal, which stands for both
            self._test_s = max(GROW_FIRST_S, TEST_TIMEOUTS * (now - began) if silent else 0.0)
            self._pause.double(now, self._test_s, GROW_MAX_S if self._step <= 1 else self._test_s)
            self._proven = self._proven if self._step else 0
            self._cut_at = now
            self._step = 0
        self.most = max(1, self._proven, min(others, self.most or others))

    def grow(self, now: float, configured: int, *, full: bool) -> None:
        """Raise the learned limit on connections on trial, if it is time for that and all are in use (`full`).

        Drop a limit that has long been out of reach, or has grown to the `configured` number of connections.
        """
        if not self.most or not self._pause.is_over(now):
            return
        if self.most >= configured or now > self._pause.until + GROW_MAX_S:
            self.forget()
        elif full:
            # If the host refuses the increase, the limit returns to this number.
            self._proven = self.most
            self._step = max(1, 2 * self._step)
            self.most += self._step
            self._pause.until = now + self._test_s

    def forget(self) -> None:
        """Drop the learned limit."""
        self.most = 0
        self._step = 0
        self._pause.length_s = GROW_FIRST_S
