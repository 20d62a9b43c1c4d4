"""Decides whether mail waits until a node has the newer facts of the others. This module does no I/O."""

from collections.abc import Callable

WAIT_MAX_S = 29.0
"""The longest wait. With the time until the next check, it stays below half a minute."""
ANSWER_S = 3.0
"""A source that takes longer for a page counts as unreachable. A starting node has as long to find its peers."""


class CatchUp:
    """The sources for which one node waits: its neighbours, and the database. `now` returns monotonic seconds."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._due_at: dict[str, float] = {}
        """When each awaited source must have answered."""
        self._left_s = WAIT_MAX_S
        self._checked_at = 0.0

    def expect(self, source: str) -> None:
        """Wait for the next page of a source."""
        now = self._spend()
        self._due_at[source] = now + ANSWER_S

    def give_up(self, source: str) -> None:
        """Stop waiting for a source. The time is not given back, so one that keeps failing soon delays no mail."""
        self._spend()
        self._due_at.pop(source, None)

    def finish(self, source: str) -> None:
        """Record that the node has all entries of a source."""
        self.give_up(source)
        if not self._due_at:
            self._left_s = WAIT_MAX_S

    def is_behind(self) -> bool:
        """Return True if mail should wait."""
        now = self._spend()
        return self._left_s > 0 and now < max(self._due_at.values(), default=now)

    def _spend(self) -> float:
        """Deduct the time that mail has waited since the last call, and return the present time."""
        now = self._now()
        waited_until = min(now, max(self._due_at.values(), default=self._checked_at))
        self._left_s -= max(0.0, waited_until - self._checked_at)
        self._checked_at = now
        return now
