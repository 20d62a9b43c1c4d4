"""Limits repeated log lines: the same refusal is logged once a minute. Pure."""

from __future__ import annotations

from collections.abc import Hashable

PERIOD_S = 60.0
KEYS_MAX = 1000
"""Above this many different keys the oldest is forgotten, and may be logged again."""


class Repeats:
    """When each key was logged last."""

    def __init__(self, period_s: float = PERIOD_S) -> None:
        self._period_s = period_s
        self._logged_at: dict[Hashable, float] = {}

    def is_new(self, key: Hashable, now: float) -> bool:
        """True the first time, and again once the period is over."""
        logged_at = self._logged_at.get(key)
        if logged_at is not None and now - logged_at < self._period_s:
            return False
        self._logged_at.pop(key, None)
        self._logged_at[key] = now
        if len(self._logged_at) > KEYS_MAX:
            del self._logged_at[next(iter(self._logged_at))]
        return True
