"""Notices that the transactions on a link get no replies, long before their timeouts would.

    state              means                                    leaves by
    HEALTHY            replies arrive, or none is awaited       a silence that is too long: STALLED
    STALLED            the link is probed                       the probe succeeds: STALLED_PROBE_OK; a reply: HEALTHY
    STALLED_PROBE_OK   it gets hardly any more mail             a reply: HEALTHY

If one slow reply cannot explain the silence, the link's breaker is SUSPECT until the probe succeeds. A failed probe is
left to the breaker, and a lasting silence to `router.health.hangs`.
"""

import enum
import math
from dataclasses import dataclass

from gossip.round_trips import stretch
from router.settings import RouterSettings

HOLD_S = 12.0
"""A stall holds mail back for at most this long, in which two messages in a row can turn out to be unanswered."""


class StallState(enum.Enum):
    """Whether the transactions of a link get replies."""

    HEALTHY = enum.auto()
    STALLED = enum.auto()
    STALLED_PROBE_OK = enum.auto()
    """It is stalled, and a probe has succeeded, so that another one would show nothing."""


@dataclass(slots=True)
class StallWatch:
    """Tracks for how long the transactions of one link have gone without a reply, and for how long they may."""

    settings: RouterSettings
    state: StallState = StallState.HEALTHY
    progress_at: float = 0.0
    """When the last reply arrived, or the first transaction in flight began."""
    concurrent_since: float = 0.0
    """When the number of transactions in flight last rose above one."""
    inflight_bytes: int = 0
    """The total size of the messages that are being sent."""
    holds_until: float = -math.inf
    """Until when the stall holds mail back, because the messages in flight will show whether the hop hangs."""
    queueing_s: float = 0.0
    """For how long packets wait on the link's line now."""

    @property
    def needs_probe(self) -> bool:
        return self.state is StallState.STALLED

    @property
    def answers_probes(self) -> bool:
        return self.state is StallState.STALLED_PROBE_OK

    def begin(self, inflight: int, size_bytes: int, now: float) -> None:
        """Record that transactions begin while `inflight` others are under way."""
        if not inflight:
            self.progress_at = now
            self.inflight_bytes = 0
        if inflight < 2:
            self.concurrent_since = now
        self.inflight_bytes += size_bytes

    def note_stall(self, now: float) -> None:
        """Record that the silence has lasted too long."""
        if self.state is StallState.HEALTHY:
            self.state = StallState.STALLED
            self.holds_until = now + HOLD_S

    def note_reply(self, now: float) -> None:
        """Record that the hop has replied to a message, or that no reply is awaited any more."""
        self.progress_at = now
        self.state = StallState.HEALTHY
        self.holds_until = -math.inf

    def note_probe(self, now: float, *, succeeded: bool) -> None:
        """Record the end of a probe. A stalled link (one without replies) whose probe succeeds needs no further one.

        In any other case, the time until the next stall begins anew.
        """
        if succeeded and self.state is not StallState.HEALTHY:
            self.state = StallState.STALLED_PROBE_OK
        else:
            self.note_reply(now)

    def compute_stall_at(self, typical_s: float | None) -> float:
        """Return when a link with this typical latency is stalled, unless a reply arrives first."""
        return self.progress_at + self._compute_allowed_s(typical_s)

    def compute_suspect_at(self, typical_s: float | None, inflight: int) -> float:
        """Return when a stalled exit becomes suspect, because a second transaction or the probe is overdue, too."""
        allowed_s = self._compute_allowed_s(typical_s)
        stalled_at = self.progress_at + allowed_s
        # The second wait begins when several transactions are in flight, or else with the probe that a stall causes.
        second_at = min(stalled_at, max(self.progress_at, self.concurrent_since)) if inflight > 1 else stalled_at
        return second_at + allowed_s

    def _compute_allowed_s(self, typical_s: float | None) -> float:
        """Return for how long a link with this typical latency may be silent, given its line and the data in flight."""
        settings = self.settings
        usual_s = settings.stall_first_s if typical_s is None else settings.stall_latencies * typical_s
        quiet_s = max(settings.stall_min_s, usual_s)
        return stretch(quiet_s, self.queueing_s) + self.inflight_bytes / settings.stall_bytes_per_s
