"""Counts the recent attempts of one link, those that failed by its hop's fault, and those that harmed their message.

An attempt *harms* its message if it delays or duplicates it: the hop leaves it unanswered, or loses the final reply. A
failure at a smart host counts only as far as the mail does not explain it:

    what fails                                                   counts
    a message that has failed there before                       not again
    the mail of one domain, while the host takes other domains   once, after that domain's recovery or another failure
    several messages in a row, as in an outage                   as that many failures, but as one harm

`router.links.scores` adds the counts of other nodes.
"""

import enum
import math
from dataclasses import dataclass, field

from router.value import value

HALF_LIFE_S = 600.0
"""After this time, an attempt counts at most half. With a higher value, an idle link keeps a bad record for longer."""
DECAY_ATTEMPT_S = 5000.0
"""Counts that are `t` seconds old are worth at most `DECAY_ATTEMPT_S / t` attempts.

So the little mail that a poor host gets soon outweighs a busy past. A higher value has less noise, and a later return.
"""
ATTEMPTS_MAX = 200.0
"""Most attempts that are counted. With a higher value, a busy link's reliability follows a change later."""
ASSUMED_SUCCESSES = 2.0
"""The successes that are assumed of every link. With a higher value, the first failures of a new link count less."""
NEGLIGIBLE_COUNT = 0.1
"""Failures that count less than this are forgotten, so that the next one is a single failure again."""
STREAK_MIN = 3
"""So many failures in a row outweigh a long good record, until an attempt succeeds."""
STREAK_SUCCESSES_MAX = 12.0
"""During such a streak, the earlier record counts as at most this many successes.

With a higher value, other nodes hand mail to a failing link for longer.
"""
OUTAGE_S = 75.0
"""Lost replies in a row count as one harm for this long. With less, one short outage moves mail to a costlier host."""
REMEMBERED_MAX = 1000
"""Most failed messages, and most failing domains, that a link remembers. The oldest are forgotten first."""


class Failure(enum.Enum):
    """What a failed attempt has done to its message."""

    HARMLESS = enum.auto()
    UNANSWERED = enum.auto()
    REPLY_LOST = enum.auto()


@value
class DecayedCounts:
    """Counts of attempts. They are fractions, because older attempts count less."""

    attempts: float = 0.0
    failures: float = 0.0
    harms: float = 0.0
    has_recurred: bool = False
    """True if the failures are of several attempts."""

    def __add__(self, other: DecayedCounts) -> DecayedCounts:
        failures = self.failures + other.failures
        has_recurred = self.has_recurred or other.has_recurred or min(self.failures, other.failures) >= NEGLIGIBLE_COUNT
        return DecayedCounts(self.attempts + other.attempts, failures, self.harms + other.harms, has_recurred)

    @property
    def failure_share(self) -> float:
        return self.failures / (self.attempts + ASSUMED_SUCCESSES)

    @property
    def harm_share(self) -> float:
        return self.harms / (self.attempts + ASSUMED_SUCCESSES)

    @property
    def reliability(self) -> float:
        """The share of the attempts that succeed. One failure does not lower it, as the message may be the cause."""
        return 1 - self.failure_share if self.has_recurred else 1.0

    def scale(self, factor: float) -> DecayedCounts:
        failures = self.failures * factor
        return DecayedCounts(
            self.attempts * factor, failures, self.harms * factor, self.has_recurred and failures >= NEGLIGIBLE_COUNT
        )

    def age(self, elapsed_s: float) -> DecayedCounts:
        """Return what the counts are worth after some time."""
        if elapsed_s <= 0 or not self.attempts:
            return self
        return self.scale(0.5 ** (elapsed_s / HALF_LIFE_S) / (1 + self.attempts * elapsed_s / DECAY_ATTEMPT_S))


NO_ATTEMPTS = DecayedCounts()


@value
class PendingFailure:
    """A failure that does not count yet, because its recipient's domain may be the cause."""

    domain: str
    counts: DecayedCounts
    at: float


@dataclass(slots=True)
class Reliability:
    """The recent attempts of one link. All times are monotonic seconds."""

    _counts: DecayedCounts = NO_ATTEMPTS
    _counted_at: float = 0.0
    _harmed_at: float | None = None
    """The time of the first harm since an attempt last succeeded."""
    _streak: int = 0
    """The number of failures since then."""
    accepted_domain: str = ""
    """The domain of the last message that the hop has accepted."""
    _multi_domain_at: float = -math.inf
    """When the hop last accepted two messages in a row that were for different domains."""
    _pending: PendingFailure | None = None
    _failed_messages: dict[str, None] = field(default_factory=dict)
    _failing_domains: dict[str, None] = field(default_factory=dict)
    """The domains whose last attempt has failed."""

    def count(self, now: float) -> DecayedCounts:
        return self._counts.age(now - self._counted_at)

    def estimate(self, now: float) -> float:
        """Return the share of the attempts that succeed, from 0 to 1. A streak of failures lowers it quickly."""
        if not self._counts.has_recurred:
            return 1.0
        counts = self.count(now)
        is_failing = self._streak >= STREAK_MIN and counts.has_recurred  # the failures may have decayed meanwhile
        streak = min(self._streak, counts.failures) if is_failing else 0
        return min(counts.reliability, STREAK_SUCCESSES_MAX / (STREAK_SUCCESSES_MAX + streak))

    def record_success(self, now: float, count: int = 1, domain: str = "") -> None:
        """Record that the hop has accepted `count` messages in time, the last of which was for `domain`."""
        self._add(DecayedCounts(count), now)
        self._harmed_at = None
        self._streak = 0
        if self.accepted_domain not in ("", domain):
            self._multi_domain_at = now
        self.accepted_domain = domain
        if domain in self._failing_domains:
            del self._failing_domains[domain]
        if self._pending is not None and self._pending.domain == domain:
            self._count_pending(now)

    def record_failure(self, failure: Failure, now: float, message: str = "", domain: str = "") -> None:
        """Record a failed attempt. `message` and `domain` are empty unless they can be its cause."""
        if message in self._failed_messages:
            return
        if message:
            _remember(self._failed_messages, message)
        may_blame_domain = bool(domain) and self._has_other_domains(domain, now)
        if may_blame_domain:
            if domain in self._failing_domains:
                return
            _remember(self._failing_domains, domain)
        self._streak += 1
        counts = DecayedCounts(attempts=1, failures=1, harms=self._count_harm(failure, now))
        self._count_pending(now)  # a second failure shows that the pending one was not the domain's fault
        is_only_failure = may_blame_domain and self.count(now).failures < NEGLIGIBLE_COUNT
        if is_only_failure:
            self._pending = PendingFailure(domain, counts, now)
        else:
            self._add(counts, now)

    def _has_other_domains(self, domain: str, now: float) -> bool:
        """Return True if the hop seems to take mail for other domains than `domain`, which may thus be at fault."""
        if self._streak > 1 and self.accepted_domain in self._failing_domains:
            return False
        return domain != self.accepted_domain or now - self._multi_domain_at < HALF_LIFE_S

    def _count_harm(self, failure: Failure, now: float) -> int:
        """Return 1 if a failure is a new harm, and otherwise 0. A lasting hang is left to `router.health.hangs`."""
        if failure is Failure.HARMLESS:
            return 0
        if self._harmed_at is None:
            self._harmed_at = now
            return 1
        return int(failure is Failure.REPLY_LOST and now - self._harmed_at >= OUTAGE_S)

    def _count_pending(self, now: float) -> None:
        if self._pending is not None:
            self._add(self._pending.counts.age(now - self._pending.at), now)
            self._pending = None

    def _add(self, new: DecayedCounts, now: float) -> None:
        counts = self.count(now) + new
        self._counts = counts.scale(ATTEMPTS_MAX / counts.attempts) if counts.attempts > ATTEMPTS_MAX else counts
        self._counted_at = now


def _remember(names: dict[str, None], name: str) -> None:
    """Add a name to a bounded set, and drop the oldest if the set is full."""
    names[name] = None
    if len(names) > REMEMBERED_MAX:
        del names[next(iter(names))]
