"""Learns how long each smart host and peer usually takes for a step, and says how long it may be silent there.

That time is the *patience*. It is no timeout: a longer silence is reported to `DeliveryJob.on_silence`, which decides
whether the message leaves. This module does no I/O, and the simulator's client uses it too.

    step                               least patience        while the usual time is unknown
    each step of opening a session     OPENING_MIN_S         the least
    MAIL, RCPT, DATA, the mail data    TRANSACTION_MIN_S     the least
    the final dot, a request           TRANSACTION_MIN_S     FIRST_VERDICT_S
    a peer's transaction or transfer   PEER_MIN_S            the least

The steps of opening a session share one usual time, which is that of the slowest. So do the steps from MAIL to the mail
data, because pipelined commands are often answered together. `Patience.stretch` allows for a busy line.
"""

from collections import deque
from collections.abc import Callable, Sequence
from statistics import median_low

from gossip.round_trips import Queueing
from router.decision import PEER, Hop
from router.reading import Step

USUAL_FACTOR = 10.0
"""The patience is this many times the usual time. With a higher value, a slow host that hangs is noticed later."""
OPENING_MIN_S = 2.5
"""The least patience for a step of opening a session. It allows for a lost packet."""
TRANSACTION_MIN_S = 5.5
"""The least patience from MAIL on. Many hosts delay their refusal of an unknown recipient by 5 seconds."""
PEER_MIN_S = 3.0
"""The least patience with a peer from MAIL on. A peer delays no reply on purpose."""
LAST_FACTOR = 1.5
"""Up to `TRANSACTION_MIN_S`, a smart host may also take this many times as long as it just has, even in a probe."""
RECIPIENT_S = 3.0
"""A smart host's envelope gets this much more for each further recipient. Postfix needs it to verify an address."""
RECIPIENTS_MAX_S = 9.0
"""The bound on that allowance. With a higher value, mail for large groups is slower to leave a host that hangs."""
FIRST_VERDICT_S = 20.0
"""The patience after the end of a message with a smart host that has not yet answered any."""
PATIENCE_MAX_S = 60.0
"""The most patience for a small message, unless that is less than `SLOW_HOST_FACTOR` times the usual time."""
SLOW_HOST_FACTOR = 3.0
BYTES_PER_S = 250_000
"""A message gets one more second for this many bytes, which may wait in the network and which the host may scan."""
REPEAT_S = 1.0
"""The time between two reports of one silence."""
TIMES_MAX = 9
"""The usual time is the median of this many of the latest times, so five slow replies in a row change it."""
QUICK_COUNT = 3
"""This many quick replies in a row are enough to lower the usual time."""
LATE_COUNT = 3
"""A hop that has only ever answered late is slow after this many replies. Fewer may show the lengths of hangs."""
DELAY_MAX_S = 7.0
"""Until then, a late reply within this time is expected again, because hosts delay replies so long on purpose."""
DELAY_MARGIN_S = 0.5
"""Such a reply may come this much later. If it only ended a hang, the next hang costs up to the sum of both."""
HOPS_MAX = 10_000
"""Most hops whose times are kept. The table is cleared when full."""

OPENING_STEPS = (Step.CONNECT, Step.GREETING, Step.EHLO, Step.STARTTLS, Step.AUTH)
TRANSACTION_STEPS = (Step.MAIL, Step.RCPT, Step.DATA, Step.MAIL_DATA)
VERDICT_STEPS = (Step.DOT, Step.TRANSFER, Step.REQUEST)
"""The steps at which the hop may have the message, which therefore cannot leave."""


class _Times:
    """The latest times of one hop for a step, or for a group of steps."""

    def __init__(self, least_s: float, first_s: float = 0.0, late_count: int = LATE_COUNT) -> None:
        self.late_count = late_count
        self.least_s = least_s
        self.first_s = first_s or least_s
        """The patience while no time is known."""
        self.latest_s: deque[float] = deque(maxlen=TIMES_MAX)

    def is_known(self) -> bool:
        """Return True if the hop has answered in time, or so often late that it must be slow."""
        return len(self.latest_s) >= self.late_count or any(took_s <= self.first_s for took_s in self.latest_s)

    def guess_patience_s(self) -> float:
        """Return the patience while the usual time is not known."""
        delays_s = [took_s for took_s in self.latest_s if took_s <= DELAY_MAX_S]
        return min(delays_s) + DELAY_MARGIN_S if delays_s else self.first_s


class Patience:
    """The usual times of one smart host or peer."""

    def __init__(self, *, is_peer: bool = False, line: Queueing | None = None) -> None:
        self.line = line or Queueing()
        self._is_peer = is_peer
        self._envelope = _Times(PEER_MIN_S if is_peer else TRANSACTION_MIN_S)
        self._verdict = _Times(PEER_MIN_S) if is_peer else _Times(TRANSACTION_MIN_S, FIRST_VERDICT_S)
        # The probe at the start measures the opening, so its first time does not come from a hang that mail has met.
        self._times = dict.fromkeys(OPENING_STEPS, _Times(OPENING_MIN_S, late_count=1))
        self._times |= dict.fromkeys(TRANSACTION_STEPS, self._envelope)
        self._times |= dict.fromkeys(VERDICT_STEPS, self._verdict)

    def allow(self, step: Step, size_bytes: int = 0, recipient_count: int = 1) -> float:
        """Return for how many seconds the hop may be silent at a step of a message."""
        times = self._times[step]
        allowance_s = 0.0
        if step is Step.MAIL_DATA or step in VERDICT_STEPS:
            allowance_s = size_bytes / BYTES_PER_S
        elif step in TRANSACTION_STEPS and not self._is_peer:
            allowance_s = min(RECIPIENTS_MAX_S, RECIPIENT_S * (recipient_count - 1))
        if not times.is_known():
            return times.guess_patience_s() + allowance_s
        usual_s = _compute_usual(list(times.latest_s))
        bound_s = PATIENCE_MAX_S if step in VERDICT_STEPS else usual_s + TRANSACTION_MIN_S  # leaving costs little
        most_s = max(bound_s, SLOW_HOST_FACTOR * usual_s)
        as_last_s = 0.0 if self._is_peer else min(TRANSACTION_MIN_S, LAST_FACTOR * times.latest_s[-1])
        return min(most_s, max(times.least_s, as_last_s, USUAL_FACTOR * usual_s)) + allowance_s

    def stretch(self, patience_s: float, now: float) -> float:
        """Return what a patience amounts to now. Only the least one grows, since usual times include a busy line."""
        return max(patience_s, self.line.stretch(min(patience_s, OPENING_MIN_S), now))

    def note_reply(self, step: Step, took_s: float) -> None:
        """Record how long a step took. For the steps that share a usual time, record one time for all."""
        self._times[step].latest_s.append(took_s)

    def note_message(self, envelope_s: float, verdict_s: float) -> None:
        """Record how long the hop took to answer the whole envelope of a message, and then its end."""
        self._envelope.latest_s.append(envelope_s)
        self._verdict.latest_s.append(verdict_s)


class PatienceTable:
    """The `Patience` with each smart host and peer. `get_line` returns the queueing on the way to a hop."""

    def __init__(self, get_line: Callable[[Hop], Queueing] = lambda _hop: Queueing()) -> None:
        self._get_line = get_line
        self._by_hop: dict[Hop, Patience] = {}

    def get(self, hop: Hop) -> Patience:
        """Return the patience with a hop, which is new if nothing is known of the hop."""
        if hop not in self._by_hop:
            if len(self._by_hop) >= HOPS_MAX:
                self._by_hop.clear()
            self._by_hop[hop] = Patience(is_peer=hop.kind is PEER, line=self._get_line(hop))
        return self._by_hop[hop]


def _compute_usual(times_s: Sequence[float]) -> float:
    """Return the usual time, given the latest ones in order. The least stands in for those that are still missing."""
    missing_s = [min(times_s)] * (TIMES_MAX - len(times_s))
    return min(median_low([*missing_s, *times_s]), max(times_s[-QUICK_COUNT:]))
