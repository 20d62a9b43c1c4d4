"""The circuit breaker of a link to a next hop, which takes the link out of use after failures and retries it later.

    state       means                          leaves by
    UNKNOWN     nothing measured yet           first success: UP; failures as from UP
    UP          used up to its window          more failures in a row than chance explains, or peers' reports: SUSPECT
    SUSPECT     one transaction at a time      success: UP; more failures in a row: DOWN
    DOWN        not used                       after a pause that doubles, or peers report it up: HALF_OPEN
    REFUSING    not used: it refuses sessions  as DOWN, with longer pauses, the longest after a refused login
    HALF_OPEN   one transaction or probe       `trial_successes`: UP; a failure: DOWN, twice as long
    DRAINING    takes nothing new              the operator
    STANDBY     takes nothing new              `router.choice.standby`: UNKNOWN

A refused connection is DOWN at once. A flapping link is never excluded, only limited to one transaction until it has
stayed up for a while. The threshold for failures in a row depends on the usual failure rate: otherwise a link that
loses every sixth connection would be SUSPECT every few seconds, and DOWN every few minutes. The failure of an attempt
that began before the last HALF_OPEN is ignored (an attempt may hang for minutes); a success always counts.
"""

import math
import random
from dataclasses import dataclass, field

from router.decision import ACCEPTED, CANCELLED, HALF_OPEN, STANDBY, UP, HopKind, HopState, OutcomeKind
from router.health.quiet_times import QuietTimes
from router.pause import Pause
from router.settings import RouterSettings

FAILED = frozenset({HopState.DOWN, HopState.REFUSING})
"""The states of a link that is out of use until its pause is over."""
IN_SERVICE = frozenset({HopState.UNKNOWN, HopState.UP, HopState.SUSPECT, HopState.HALF_OPEN})
DISABLED = frozenset({HopState.DRAINING, STANDBY})
"""The states of a link that an operator or the standby rules have taken out of use. No attempt or timer ends them."""
UNDER_TEST = frozenset({HopState.HALF_OPEN, HopState.SUSPECT})
"""The states of a link that is being tested."""
SESSION_REFUSED = frozenset({OutcomeKind.HOP_TEMPFAIL, OutcomeKind.LOGIN_REFUSED})
"""The outcomes in which a smart host or MX host answered, but refused the SMTP session."""
CAUSED_BY_MESSAGE = frozenset(
    {OutcomeKind.HOP_TEMPFAIL, OutcomeKind.DISCONNECTED, OutcomeKind.IN_DOUBT, OutcomeKind.TIMEOUT}
)
"""The failures that a single message can cause at a healthy hop."""

REFUSED_MIN = 3
"""A working exit counts as refusing after this many refused sessions in a row, and no success for `RECENT_SUCCESS_S`.

Fewer refusals may only mean that this node has too many connections there.
"""
RECENT_SUCCESS_S = 1.0
"""An exit that has accepted mail within this time does not count as refusing. With more, REFUSING begins later."""
SUSPECT_CHANCE = 1e-3
"""A link becomes suspect when `usual_failure_rate ** failures` is at most this. With more, that happens sooner.

At the failure rate of 0.1 that is assumed for a new hop, it takes 3 failures in a row.
"""
DOWN_CHANCE = 1e-5
"""The same bound for a link to be down. A new hop reaches it after 5 failures in a row."""
THRESHOLD_FACTOR_MAX = 3
"""A high usual failure rate raises the thresholds for SUSPECT and DOWN to at most this multiple of their settings.

Without this bound, a link on which nearly all attempts fail would never be taken out of use.
"""
FLAP_OUTAGES = 3
"""A link flaps after this many outages, and then gets one transaction at a time.

Each outage can duplicate all messages in flight. With a higher value, more outages do so.
"""
FLAP_STABLE_S = 20.0
"""A link no longer flaps when it has stayed up for this long. With a higher value, it is throttled for longer."""


@dataclass(slots=True)
class Breaker:
    """The circuit breaker of one link: tracks whether the link is up, suspect or down, and when to retry it.

    Methods that can change the state return the reason for the change, or None if there was none.
    """

    settings: RouterSettings
    rng: random.Random
    hop_kind: HopKind
    state: HopState = HopState.UNKNOWN
    reason: str = ""
    """Why the link is in this state, for display."""
    failures: int = 0
    """The attempts and probes that have failed in a row."""
    usual_failure_rate: float = 0.0
    """The share of attempts that normally fail on this link, as measured before the current run of failures."""
    successes: int = 0
    """The attempts and probes that have succeeded since the link last became half-open."""
    pause: Pause = field(default_factory=Pause)
    """The wait until a link that is out of use is retried."""
    quiet_times: QuietTimes | None = None
    """The longer waits that let a firewall open. Only a smart host on the network has them."""
    failed_since: float = 0.0
    """When the link went out of use. Failed retries do not change this time."""
    failed_at: float = 0.0
    """When the link went out of use, or the start of its last failed retry."""
    failed_as: HopState = HopState.DOWN
    """The state in which the link was last out of use: DOWN or REFUSING."""
    fault: str = ""
    """Why the link went out of use. It stays during retries, until one succeeds."""
    succeeded_at: float = -math.inf
    retried_at: float = -math.inf
    """When the link was last retried after being out of use."""
    pause_min_s: float = 0.0
    """The shortest pause before the link is retried.

    It is raised when many links are down, to limit the total rate of retries, but does not apply to a link that worked
    a moment ago.
    """
    outages: int = 0
    """How often the link has gone out of use without staying up for `FLAP_STABLE_S` in between."""
    flap_window_until: float = -math.inf
    """When the link will have been up for `FLAP_STABLE_S` since its last outage."""
    failed_message: str = ""
    """The id of the mail message that failed last, so that its repeated failures count only once."""

    @property
    def retry_at(self) -> float | None:
        """When the link is next retried, if it is down or refuses sessions; otherwise None."""
        return self.pause.until if self.state in FAILED else None

    @property
    def is_delegated(self) -> bool:
        """Whether the link is on standby because other members send its mail, and not because the host is down."""
        return self.state is STANDBY and not self.fault

    def record(
        self, kind: OutcomeKind, reason: str, now: float, *, began: float | None = None, message: str = ""
    ) -> str | None:
        """Record the outcome of an attempt or a probe that began at `began`, by default now.

        Repeated failures of the same message count once: the message may be the cause. Return the reason if the link's
        state has changed, and otherwise None.
        """
        if kind is CANCELLED or self.state in DISABLED:
            return None
        if kind is ACCEPTED or kind is OutcomeKind.MESSAGE_REFUSED:
            return self._succeed(now)
        is_from_before_retry = began is not None and began < self.retried_at
        if self.state in FAILED or is_from_before_retry or self._is_repeat(kind, message):
            return None
        self.failed_message = message
        if kind in SESSION_REFUSED and self.hop_kind is not HopKind.PEER:  # only exits refuse sessions on purpose
            return self._record_refusal(kind, reason or kind.value, now)
        return self._fail(kind, reason or kind.value, now)

    def postpone(self, until: float) -> None:
        """Do not retry the link before `until`, if it is out of use."""
        self.pause.until = max(self.pause.until, until)

    def keeps_quiet(self, now: float) -> bool:
        """Return True if the link is not retried because of a quiet time."""
        return self.quiet_times is not None and now < self.quiet_times.until and bool(self.fault)

    def join_quiet_time(self, now: float) -> None:
        """Put off the retries of a link whose connections have long failed, because another node does so."""
        if self.quiet_times is not None and self.fault and self.failed_as is HopState.DOWN:
            self.quiet_times.join(max(self.failed_since, self.succeeded_at), now)
            self.postpone(self.quiet_times.until)

    def suspect(self, reason: str, now: float) -> str | None:
        """Mark the link as suspect, which allows only one transaction at a time, because the hop may be down."""
        if self.state not in (HopState.UP, HopState.UNKNOWN):
            return None
        self.failures = max(self.failures, self.settings.suspect_after)
        return self._enter(HopState.SUSPECT, reason)

    def force_down(self, reason: str, now: float) -> str | None:
        """Mark the link as down at once, because the gossip session with the peer was lost."""
        return None if self.state in (*FAILED, HopState.DRAINING) else self._go_down(reason, now)

    def retry_now(self, reason: str, now: float) -> str | None:
        """Retry a link that is down without waiting for the end of its pause, because the hop may be up again."""
        return self._enter_half_open(reason, now) if self.state in FAILED else None

    def drain(self, reason: str, now: float) -> str | None:
        """Take the link out of use on the operator's order. Transactions in flight continue."""
        if self.state is STANDBY:
            self.fault = ""  # the fault was another member's report, and nothing would clear it after the standby
        return None if self.state is HopState.DRAINING else self._enter(HopState.DRAINING, reason)

    def undrain(self, reason: str, now: float) -> str | None:
        """End the operator's drain, and put the link in the half-open state, in which it is tested before full use."""
        return self._enter_half_open(reason, now) if self.state is HopState.DRAINING else None

    def stand_by(self, reason: str, *, is_fault: bool) -> str:
        """Leave the hop to other members. `is_fault` says that one of them has found it down."""
        self.fault = reason if is_fault else ""
        return self._enter(STANDBY, reason)

    def resume(self, reason: str, now: float) -> str | None:
        """End a link's standby, in which other nodes sent its mail. Its state is unknown until it is tried again."""
        if self.state is not STANDBY:
            return None
        self.failures = 0
        self.fault = ""
        self.retried_at = now
        return self._enter(HopState.UNKNOWN, reason)

    def assume_up(self, reason: str, now: float) -> str | None:
        """Mark a link that has not been tried as up, because the hop works for another worker of this machine."""
        return self._enter(UP, reason) if self.state is HopState.UNKNOWN else None

    def on_timer(self, now: float) -> str | None:
        """Begin to test a link that is out of use (the half-open state), if its pause before a retry is over."""
        if self.state in FAILED and self.pause.is_over(now):
            return self._enter_half_open(f"{self.state} for {now - self.failed_since:.1f} s, trying again", now)
        return None

    def slots(self, window: int, now: float) -> int:
        """Return how many transactions the link's state allows in flight, at most `window`.

        A link that is being tested gets one. So does a link that keeps going down, because each outage can duplicate
        all messages in flight.
        """
        match self.state:
            case HopState.UP | HopState.UNKNOWN:
                is_flapping = now < self.flap_window_until and self.outages >= FLAP_OUTAGES
                return 1 if is_flapping else window
            case HopState.SUSPECT | HopState.HALF_OPEN:
                return 1
            case _:
                return 0

    def is_restricted(self, now: float) -> bool:
        """Return True if the link's state allows only one transaction at a time."""
        return self.slots(2, now) == 1

    @property
    def awaits_first_success(self) -> bool:
        """Whether the link is being retried and nothing has succeeded yet, so that a probe should precede mail."""
        return self.state is HopState.HALF_OPEN and not self.successes

    # -- changes -------------------------------------------------------------------------------------------------------

    def _is_repeat(self, kind: OutcomeKind, message: str) -> bool:
        """Return True if the message that failed last has failed again, in a way that it can have caused itself."""
        is_same_message = bool(message) and message == self.failed_message
        return is_same_message and kind in CAUSED_BY_MESSAGE and self.state is not HALF_OPEN

    def _succeed(self, now: float) -> str | None:
        """Record that the hop has answered, which ends a run of failures and brings the link nearer to UP."""
        self.failures = 0
        self.failed_message = ""
        self.fault = ""
        self.succeeded_at = now
        if self.state is UP:
            return None
        match self.state:
            case HopState.UNKNOWN:
                return self._enter(HopState.UP, "first success")
            case HopState.SUSPECT:
                return self._enter(HopState.UP, "it answers again")
            case HopState.DOWN | HopState.REFUSING:
                return self._enter_half_open("an attempt from before it went down succeeded", now)
            case HopState.HALF_OPEN:
                return self._count_half_open_success(now)
            case _:
                return None

    def _count_half_open_success(self, now: float) -> str | None:
        """Count a success of a half-open link. After `trial_successes` of them, the link is up."""
        self.successes += 1
        if self.successes < self.settings.trial_successes:
            return None
        self.pause = Pause()
        self.flap_window_until = now + FLAP_STABLE_S
        return self._enter(HopState.UP, f"{self.successes} successes on trial")

    def _fail(self, kind: OutcomeKind, reason: str, now: float) -> str | None:
        """Count a failure, and mark the link as suspect or down if chance does not explain the failures in a row."""
        self.failures += 1
        if self.state is HopState.HALF_OPEN or kind is OutcomeKind.CONNECT_FAILED:
            return self._go_down(reason, now)
        if self._is_unlikely(self.settings.down_after, DOWN_CHANCE):
            return self._go_down(f"{self.failures} failures in a row, the last: {reason}", now)
        if self.state is not HopState.SUSPECT and self._is_unlikely(self.settings.suspect_after, SUSPECT_CHANCE):
            return self._enter(HopState.SUSPECT, f"{self.failures} failures in a row, the last: {reason}")
        return None

    def _record_refusal(self, kind: OutcomeKind, reason: str, now: float) -> str | None:
        """Record that the hop refused a session, and take the link out of use if it keeps refusing.

        While other sessions succeed, a refusal only means too many connections, and the link stays in use.
        """
        self.failures += 1
        settings = self.settings
        state = HopState.REFUSING
        if kind is OutcomeKind.LOGIN_REFUSED:
            return self._take_out(state, reason, now, settings.login_first_s, settings.login_max_s)
        may_still_work = self.failures < REFUSED_MIN or now - self.succeeded_at < RECENT_SUCCESS_S
        if self.state in (HopState.UP, HopState.SUSPECT) and may_still_work:
            return None
        if self.hop_kind is HopKind.MX:
            return self._take_out(state, reason, now, settings.refused_domain_first_s, settings.refused_domain_max_s)
        return self._take_out(state, reason, now, settings.refused_first_s, settings.refused_max_s)

    def _is_unlikely(self, least: int, chance: float) -> bool:
        """Return True for at least `least` failures in a row, which the usual failure rate cannot explain."""
        failures = self.failures
        if failures < least:
            return False
        return self.usual_failure_rate**failures <= chance or failures >= THRESHOLD_FACTOR_MAX * least

    def _go_down(self, reason: str, now: float) -> str:
        settings = self.settings
        longest_s = settings.retry_smart_host_max_s if self.hop_kind is HopKind.SMART_HOST else math.inf
        self._take_out(HopState.DOWN, reason, now, settings.retry_first_s, min(settings.retry_max_s, longest_s))
        if self.quiet_times is not None:
            self.quiet_times.note_failure(max(self.failed_since, self.succeeded_at), now)
            self.postpone(self.quiet_times.until)
        return reason

    def _take_out(self, state: HopState, reason: str, now: float, first_s: float, longest_s: float) -> str:
        """Take the link out of use and schedule its retry.

        The pause counts from the start of the previous retry, because that may itself have taken long. The pause
        doubles with each failure, from `first_s` up to `longest_s`.
        """
        since = self.retried_at if self.awaits_first_success else now
        self.failed_at = since
        if self.state is not HopState.HALF_OPEN:
            self.failed_since = now
            self.outages = self.outages + 1 if now < self.flap_window_until else 1
        # The minimum is raised while many links are down, but hardly applies to a link that has just worked.
        shortest_s = min(self.pause_min_s, now - self.succeeded_at)
        self.pause.double(since, max(first_s, shortest_s), max(longest_s, shortest_s))
        jitter = 1 + self.settings.retry_jitter * (self.rng.random() * 2 - 1)
        self.pause.until = max(now, since + self.pause.length_s * jitter)
        self.fault = reason
        return self._enter(state, reason)

    def _enter_half_open(self, reason: str, now: float) -> str:
        self.failures = 0
        self.successes = 0
        self.retried_at = now
        return self._enter(HopState.HALF_OPEN, reason)

    def _enter(self, state: HopState, reason: str) -> str:
        self.state = state
        self.reason = reason
        return reason
