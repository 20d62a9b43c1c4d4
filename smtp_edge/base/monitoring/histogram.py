"""Counts durations in fixed buckets, for metrics, reports and charts.

All of them use the same buckets, so their percentiles agree, and the counts of several nodes can be added.
"""

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import accumulate

DELAY_BOUNDS_S = (0.1, 0.3, 1.0, 3.0, 10.0, 30.0, 60.0, 300.0, 900.0, 3600.0, 14_400.0, 86_400.0)
"""The upper bounds of the buckets. Stored counts and other releases refer to them by index, so they cannot change."""
BUCKETS = len(DELAY_BOUNDS_S) + 1
"""The number of buckets. The last one has no upper bound."""


@dataclass(slots=True)
class Histogram:
    """The number of durations in each bucket, and their sum."""

    counts: list[int] = field(default_factory=lambda: [0] * BUCKETS)
    sum_s: float = 0.0

    def add(self, duration_s: float) -> int:
        """Count a duration, and return the index of its bucket. A negative one, after a clock step, counts as 0."""
        bucket = bisect_left(DELAY_BOUNDS_S, duration_s)
        self.counts[bucket] += 1
        if duration_s > 0:
            self.sum_s += duration_s
        return bucket


def find_bucket(counts: Sequence[int], share: float) -> int | None:
    """Return the index of the bucket that has the percentile `share` (above 0, up to 1), or None without counts."""
    total = sum(counts)
    return bisect_left(list(accumulate(counts)), share * total) if total else None
