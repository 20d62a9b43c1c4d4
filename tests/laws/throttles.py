"""Three ways in which a provider may enforce a rate. Providers do not document which one they use.

Each takes the rate and the cost of the largest transaction. `admit` counts a transaction, or returns False.
"""

import math

from router.limits.limit import Limit


class Bucket:
    """Takes a transaction if enough tokens have gathered, of which it keeps a period's or a transaction's worth."""

    def __init__(self, rate: Limit, largest: int) -> None:
        self._per_second = rate.count / rate.period_s
        self._size = max(rate.count, largest)
        self._empty_at = -math.inf

    def admit(self, cost: int, now: float) -> bool:
        empty_at = max(self._empty_at, now - self._size / self._per_second) + cost / self._per_second
        if empty_at > now + 1e-9:
            return False
        self._empty_at = empty_at
        return True


class SlidingWindow:
    """Counts over one period, or over the time of three and a half transactions if that is longer."""

    def __init__(self, rate: Limit, largest: int) -> None:
        self._count = max(rate.count, round(3.5 * largest))
        self._span_s = rate.period_s * self._count / rate.count
        self._counted: list[float] = []

    def admit(self, cost: int, now: float) -> bool:
        self._counted = [at for at in self._counted if at > now - self._span_s]
        if len(self._counted) + cost > self._count:
            return False
        self._counted += [now] * cost
        return True


class ChargesAfterwards:
    """Takes a transaction of any size whenever the earlier ones are paid for, but for one period's worth."""

    def __init__(self, rate: Limit, largest: int) -> None:
        self._rate = rate
        self._paid_at = -math.inf

    def admit(self, cost: int, now: float) -> bool:
        if now < self._paid_at:
            return False
        rate = self._rate
        self._paid_at = max(self._paid_at, now - rate.period_s) + cost * rate.period_s / rate.count
        return True


THROTTLES = {"bucket": Bucket, "window": SlidingWindow, "afterwards": ChargesAfterwards}
