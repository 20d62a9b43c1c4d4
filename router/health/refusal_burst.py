"""Tells bad messages from a host that refuses good mail, when its 5yz replies do not blame the message.

Such a refusal is *one of many* if others came at about the same time or since the host last accepted mail, or if the
host has lately accepted a message that it had refused so. A second refusal then proves nothing, because a host with a
cap opens and closes again and again. These refusals are believed only after a *trial*:

    the host                                                     the trial
    accepts a message that it has refused                        begins anew
    refuses `BURST_REFUSALS_MIN` new messages in a row                         begins anew
    accepts other mail after a refusal (an *opening*)            goes on
    has had `BURST_REFUSALS_MIN` openings, and has passed mail for `SOFT_BOUNCE_S`   is over

During a trial, each refused message is repeated once after an opening. Further repeats are paced. A cap holds for a
whole account, so all routes and nodes contribute to one crowd (`router.health.refusal_bursts`).
"""

from __future__ import annotations

import math
from collections.abc import Hashable

from gossip.linkstate import RefusalCounts
from router.pause import Pause
from router.refusals.table import BURST_REFUSALS_MIN, SOFT_BOUNCE_S

BURST_WINDOW_S = 60.0
"""Refusals from this long before the first one of a message count as having come with it."""
ISOLATION_WINDOW_S = 10.0
"""A refusal from this long before that of a message is company for it. An earlier one has had its retry by then."""
PAUSE_FIRST_S = 10.0
"""The first pause between two paced repeats. Each further pause is twice as long."""
PAUSE_MAX_S = 120.0
"""The longest such pause. With a higher value, the end of a rolling cap is noticed later."""
PACED_MAX = 100_000
"""Most messages whose repeats are paced. Further ones follow the retry schedule."""


class RefusalBurst:
    """The refusals of one exit that may be its own fault. All times are monotonic seconds."""

    def __init__(self) -> None:
        self._first_refusals_at = [-math.inf] * BURST_REFUSALS_MIN
        """When the latest messages or recipients got their first refusals at any node, oldest first."""
        self._new_in_a_row = 0
        """How many have got theirs at this node since the exit last accepted mail."""
        self._refuted_at = -math.inf
        """When the exit last accepted a message that it had refused, at any node."""
        self._accepted_at = -math.inf
        self._is_refusing = False
        self._counts = RefusalCounts()
        self._counted_at = -math.inf
        """When this node last got a refusal, or saw one taken back."""
        self.restart_observation()

    def restart_observation(self) -> None:
        """Forget what has spoken against the refused messages so far."""
        self._recovery_count = 0
        self._first_recovery_at = math.inf
        self.end_pauses()

    def end_pauses(self) -> None:
        """Give each refused message another repeat."""
        self._paced: set[Hashable] = set()
        self._pause = Pause()

    # -- what the exit does --------------------------------------------------------------------------------------------

    def note_refused(self, new_count: int, first_at: float, now: float) -> None:
        """Record a refusal that is the first for `new_count` messages or recipients, who got it at `first_at`."""
        self._is_refusing = True
        self._add_first_refusals(new_count, first_at)
        self._count(RefusalCounts(refused=new_count), now)
        self._new_in_a_row += new_count
        if new_count and self._new_in_a_row >= BURST_REFUSALS_MIN:
            self.restart_observation()

    def _add_first_refusals(self, count: int, at: float) -> None:
        self._first_refusals_at = sorted(self._first_refusals_at + [at] * min(count, BURST_REFUSALS_MIN))[
            -BURST_REFUSALS_MIN:
        ]

    def pace(self, delivery: Hashable, first_at: float) -> None:
        """Pace the repeats of a message that has just been refused again, if the exit accepts other mail."""
        is_singled_out = self._recovery_count and self._accepted_at > first_at
        if is_singled_out and len(self._paced) < PACED_MAX:
            self._paced.add(delivery)

    def note_accepted(self, began: float) -> None:
        """Record that the exit has accepted a message."""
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

    def covers(self, first_at: float) -> bool:
        """Return True if the refusal of a message at some time was one of many."""
        return (
            self._has_first_refusals(BURST_REFUSALS_MIN, first_at - BURST_WINDOW_S)
            or self._refuted_at >= first_at - SOFT_BOUNCE_S
        )

    def is_isolated(self, first_at: float) -> bool:
        """Return True if no other refusal has come with that of a message at some time."""
        return not self._has_first_refusals(2, first_at - ISOLATION_WINDOW_S)

    def _has_first_refusals(self, count: int, since: float) -> bool:
        """Return True if so many first refusals have come since some time, or since the last acceptance."""
        oldest_at = self._first_refusals_at[-count]
        return oldest_at >= since or oldest_at > self._accepted_at

    def is_capped_again(self, first_at: float) -> bool:
        """Return True if the exit has taken refused mail since some time, and no other mail since its next refusal."""
        return self.is_refuted_since(first_at) and not self._recovery_count

    def is_refuted_since(self, first_at: float) -> bool:
        """Return True if the exit has taken refused mail since some time."""
        return self._refuted_at > first_at

    def is_confirmed(self, first_at: float) -> bool:
        """Return True if the trial is over for a message that was first refused at some time."""
        return (
            self._recovery_count >= BURST_REFUSALS_MIN
            and self._accepted_at >= max(self._first_recovery_at, first_at) + SOFT_BOUNCE_S
        )

    def try_retry(self, delivery: Hashable, first_at: float, now: float) -> bool:
        """Return True if a refused message may be repeated now."""
        if self.is_confirmed(first_at):
            self._paced.discard(delivery)
        if delivery not in self._paced:
            return True
        if not self._pause.is_over(now):
            return False
        self._pause.double(now, PAUSE_FIRST_S, PAUSE_MAX_S)
        return True
