"""How long the steps of a session's begin may take: a few times the usual, so that a dead host is recognised early.

A host without history gets `first_s` for each step. After a timeout the allowed time doubles: up to `first_s` if the
connection was not accepted, and up to `most_s` if it was, because some hosts greet late. Pure: seconds in, seconds out.
"""

from __future__ import annotations

ALLOWED_MIN_S = 1.0
USUAL_FACTOR = 4.0
USUAL_WEIGHT = 0.2
"""Of a faster session than usual; a slower one counts at once."""
ENDPOINTS_MAX = 10_000
"""Remembered; past it the memory starts again: strangers' exchangers cannot grow it."""

Endpoint = tuple[str, int]


class ConnectTimeouts:
    """The time allowed for each step, by address."""

    def __init__(self, first_s: float, most_s: float = 0.0) -> None:
        self.first_s, self.most_s = first_s, max(first_s, most_s)
        self._usual_s: dict[Endpoint, float] = {}

    def allow(self, endpoint: Endpoint) -> float:
        """Seconds for each step."""
        usual_s = self._usual_s.get(endpoint)
        if usual_s is None:
            return self.first_s
        return min(self.most_s, max(ALLOWED_MIN_S, USUAL_FACTOR * usual_s))

    def note_session(self, endpoint: Endpoint, took_s: float) -> None:
        """A session came about."""
        usual_s = self._usual_s.get(endpoint, took_s)
        self._note(endpoint, max(took_s, usual_s + USUAL_WEIGHT * (took_s - usual_s)))

    def note_timeout(self, endpoint: Endpoint, *, accepted: bool = False) -> None:
        """None came about in the time that was allowed. `accepted`: the connection was, and then nothing came."""
        allowed_s = self.allow(endpoint)
        if accepted or (endpoint in self._usual_s and allowed_s < self.first_s):
            most_s = self.most_s if accepted else self.first_s
            self._note(endpoint, min(most_s, 2 * allowed_s) / USUAL_FACTOR)

    def _note(self, endpoint: Endpoint, usual_s: float) -> None:
        if len(self._usual_s) >= ENDPOINTS_MAX:
            self._usual_s.clear()
        self._usual_s[endpoint] = usual_s
