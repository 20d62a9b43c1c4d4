"""The retry schedule of deferred mail (RFC 5321 section 4.5.4.1).

The pause grows with the age of the message, up to a maximum, so early retries do not lengthen it. Jitter shortens it by
up to a quarter, so that mail deferred together is not retried together and nothing waits longer than configured.
"""

import math
import random
from dataclasses import dataclass
from datetime import datetime, timedelta

from smtp_edge.config.settings import QueueSettings

JITTER = 0.25
LOOKS_PER_S = 10
"""Most deliveries per second that are re-examined while they wait for a next hop to become available.

The rate can be low, because they are all made due as soon as there is a next hop.
"""


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """When deferred mail is retried, reported as delayed, and given up. The values come from the section [queue]."""

    first_s: float
    factor: float
    max_s: float
    lifetime_s: float
    delay_notice_s: float
    """The age at which the sender gets a delay notice, or 0 for never."""

    @classmethod
    def from_settings(cls, settings: QueueSettings) -> RetryPolicy:
        return cls(
            first_s=settings.retry_first_s,
            factor=settings.retry_factor,
            max_s=settings.retry_max_s,
            lifetime_s=settings.lifetime_s,
            delay_notice_s=settings.delay_notice_s,
        )

    def pause_s(self, attempts: int) -> float:
        """Return the longest pause before the retry that follows attempt number `attempts`, counted from 1."""
        exponent = max(0, attempts - 1)
        if self.factor > 1 and exponent * math.log(self.factor) > math.log(max(1.0, self.max_s / self.first_s)):
            return self.max_s  # also keeps a delivery with thousands of attempts from overflowing a float
        return min(self.max_s, self.first_s * self.factor**exponent)

    def pause_at_age_s(self, age_s: float, waiting: int = 0) -> float:
        """Return the longest pause for a delivery of this age, as if it had been retried on schedule all along.

        `waiting` is the number of messages in the queue. If there are thousands, the pause is lengthened so that no
        more than `LOOKS_PER_S` of them become due each second.
        """
        return min(self.max_s, max(self.first_s + max(0.0, age_s) * (self.factor - 1), waiting / LOOKS_PER_S))

    def next_attempt_at(self, attempts: int, received_at: datetime, at: datetime, rng: random.Random) -> datetime:
        """Return the time of the retry after attempt number `attempts` has ended at `at`.

        The count only shortens the pause, for a message that has grown old without attempts, as in an outage.
        """
        pause_s = min(self.pause_at_age_s((at - received_at).total_seconds()), self.pause_s(attempts))
        return at + timedelta(seconds=pause_s * (1 - JITTER * rng.random()))
