"""Detects a smart host that refuses good mail with vague 5yz replies, as it does when an account's quota is used up.

Such an undeclared quota is called a *cap*. A host at its cap refuses a message, accepts another, and refuses the first
again, exactly as it would treat a bad message. So a second refusal proves nothing if the first was part of a *burst*:

    - `BURST_REFUSALS_MIN` messages were refused at about the same time, or since the host last accepted mail, or
    - the host has lately *refuted* a refusal, by accepting on a retry a message that it had refused.

A message from a burst bounces only after the host has been observed for a while. A *recovery* is an acceptance that
follows a refusal. `BurstState` says how far the observation has come for one message:

    state               means                                    a refused message is
    AWAITING_RECOVERY   the host has had no recovery             retried on its usual schedule
    OBSERVING           it has had at least one                  retried once, and then one message after each pause
    CONFIRMED           it has had `BURST_REFUSALS_MIN`, and     retried, and bounces if it is refused again
                        has accepted mail for `SOFT_BOUNCE_S`

The observation restarts when the host refutes a refusal, or refuses `BURST_REFUSALS_MIN` new messages in a row. A cap
applies to a whole account, so all routes and nodes count together (`router.health.refusal_bursts`). An accepted report,
such as a bounce, counts only at a host that has refused nothing but reports.
"""

import enum
import math
from collections.abc import Hashable

from gossip.linkstate import RefusalCounts
from router.pause import Pause
from router.refusals.table import BURST_REFUSALS_MIN, SOFT_BOUNCE_S

BURST_WINDOW_S = 60.0
"""Refusals up to this long before a message's first one belong to its burst. With more, more bad mail bounces late."""
ISOLATION_WINDOW_S = 10.0
"""A refusal is isolated if no other came this long before it. Any earlier message has had its first retry by then."""
PAUSE_FIRST_S = 10.0
"""The first pause between two paced retries, which limit the refusals that count against the account. It doubles."""
PAUSE_MAX_S = 120.0
"""The longest such pause. With a higher value, the end of a rolling cap is noticed later."""
PACED_MAX = 100_000
"""Most messages whose retries are paced. Further ones follow the retry schedule."""


class BurstState(enum.Enum):
    """How far a host has been observed since it refused a message. The table above describes the states."""

    AWAITING_RECOVERY = enum.auto()
    OBSERVING = enum.auto()
    CONFIRMED = enum.auto()


class RefusalBurst:
    """Tracks the refusals that one exit may have given to good mail.

    All times are monotonic seconds. `first_refused_at` is always the time at which the exit first refused the message.
    """

    def __init__(self) -> None:
        self._first_refusals_at = [-math.inf] * BURST_REFUSALS_MIN
        """When the latest messages or recipients got their first refusals at any node, oldest first."""
        self._new_in_a_row = 0
        """How many first refusals this node has got since the exit last accepted mail."""
        self._refuted_at = -math.inf
        """When the exit last accepted a message that it had refused, at any node."""
        self._accepted_at = -math.inf
        self._is_refusing = False
        self._has_refused_ordinary_mail = False
        self._counts = RefusalCounts()
        self._counted_at = -math.inf
        """When this node last got a refusal, or saw one refuted."""
        self.restart_observation()

    def restart_observation(self) -> None:
        """Forget the recoveries so far, so that no refusal is confirmed."""
        self._recovery_count = 0
        self._first_recovery_at = math.inf
        self.end_pauses()

    def end_pauses(self) -> None:
        """Let each refused message be retried once more before it is paced."""
        self._paced: set[Hashable] = set()
        self._pause = Pause()

    # -- what the exit does --------------------------------------------------------------------------------------------

    def note_refused(self, new_count: int, first_refused_at: float, now: float, *, is_report: bool = False) -> None:
        """Record a refusal. `new_count` is the number of messages or recipients that had not been refused before."""
        self._is_refusing = True
        self._has_refused_ordinary_mail = self._has_refused_ordinary_mail or not is_report
        self._add_first_refusals(new_count, first_refused_at)
        self._count(RefusalCounts(refused=new_count), now)
        self._new_in_a_row += new_count
        if new_count and self._new_in_a_row >= BURST_REFUSALS_MIN:
            self.restart_observation()

    def _add_first_refusals(self, count: int, at: float) -> None:
        times = sorted(self._first_refusals_at + [at] * min(count, BURST_REFUSALS_MIN))
        self._first_refusals_at = times[-BURST_REFUSALS_MIN:]

    def pace(self, delivery: Hashable, first_refused_at: float) -> None:
        """Pace the retries of a message that was refused again, if the exit has accepted other mail meanwhile."""
        has_recovered = self.get_state(first_refused_at) is not BurstState.AWAITING_RECOVERY
        if has_recovered and self._accepted_at > first_refused_at and len(self._paced) < PACED_MAX:
            self._paced.add(delivery)

    def note_accepted(self, began: float, *, is_report: bool = False) -> None:
        """Record that the exit has accepted a message."""
        if is_report and self._has_refused_ordinary_mail:
            return
        if self._is_refusing:
            self._recovery_count += 1
            self._first_recovery_at = min(self._first_recovery_at, began)
        self._is_refusing = False
        self._new_in_a_row = 0
        self._accepted_at = max(self._accepted_at, began)

    def refute(self, now: float) -> None:
        """Record that the exit has accepted a message which it refused before."""
        self._refuted_at = now
        self._count(RefusalCounts(refuted=1), now)
        self.restart_observation()

    # -- other nodes ---------------------------------------------------------------------------------------------------

    def read_counts(self, now: float) -> RefusalCounts:
        """Return what this node has seen itself. The counts begin anew after `SOFT_BOUNCE_S` without any such event."""
        return self._counts if now - self._counted_at < SOFT_BOUNCE_S else RefusalCounts()

    def _count(self, new: RefusalCounts, now: float) -> None:
        before = self.read_counts(now)
        self._counts = RefusalCounts(before.refused + new.refused, before.refuted + new.refuted)
        self._counted_at = now

    def note_reported(self, new: RefusalCounts, now: float) -> None:
        """Record what another node has just seen."""
        self._add_first_refusals(new.refused, now)
        if new.refuted:
            self._refuted_at = now
            self.restart_observation()

    # -- questions -----------------------------------------------------------------------------------------------------

    @property
    def has_paced_mail(self) -> bool:
        """Whether mail waits that the exit has refused again after it accepted other mail."""
        return bool(self._paced)

    def get_state(self, first_refused_at: float) -> BurstState:
        """Return how far the exit has been observed for a message that it first refused at `first_refused_at`."""
        if not self._recovery_count:
            return BurstState.AWAITING_RECOVERY
        observed_since = max(self._first_recovery_at, first_refused_at)
        if self._recovery_count >= BURST_REFUSALS_MIN and self._accepted_at >= observed_since + SOFT_BOUNCE_S:
            return BurstState.CONFIRMED
        return BurstState.OBSERVING

    def covers(self, first_refused_at: float) -> bool:
        """Return True if a refusal at `first_refused_at` was part of a burst."""
        has_many_refusals = self._has_first_refusals(BURST_REFUSALS_MIN, since=first_refused_at - BURST_WINDOW_S)
        was_lately_refuted = self._refuted_at >= first_refused_at - SOFT_BOUNCE_S
        return has_many_refusals or was_lately_refuted

    def is_isolated(self, first_refused_at: float) -> bool:
        """Return True if the exit has refused no other message shortly before `first_refused_at`, or since."""
        return not self._has_first_refusals(2, first_refused_at - ISOLATION_WINDOW_S)

    def _has_first_refusals(self, count: int, since: float) -> bool:
        """Return True if `count` messages were first refused after `since`, or after the exit's last acceptance."""
        oldest_at = self._first_refusals_at[-count]
        return oldest_at >= since or oldest_at > self._accepted_at

    def is_capped_again(self, first_refused_at: float) -> bool:
        """Return True if a new refusal means that the cap has had room since the first one, and is full again."""
        return (
            self.is_refuted_since(first_refused_at) and self.get_state(first_refused_at) is BurstState.AWAITING_RECOVERY
        )

    def is_refuted_since(self, first_refused_at: float) -> bool:
        """Return True if the exit has accepted a previously refused message after `first_refused_at`."""
        return self._refuted_at > first_refused_at

    # -- retries -------------------------------------------------------------------------------------------------------

    def try_retry(self, delivery: Hashable, first_refused_at: float, now: float) -> bool:
        """Return True if a refused message may be retried now. A paced retry begins the next pause for all others."""
        if self.get_state(first_refused_at) is BurstState.CONFIRMED:
            self._paced.discard(delivery)
        if delivery not in self._paced:
            return True
        if not self._pause.is_over(now):
            return False
        self._pause.double(now, PAUSE_FIRST_S, PAUSE_MAX_S)
        return True
