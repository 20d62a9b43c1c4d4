"""Defines `Pause`, the growing wait between two tests of a host that has failed or refused mail."""

import math
from dataclasses import dataclass


@dataclass(slots=True)
class Pause:
    """A wait that doubles with each test that fails. Its owner decides what begins it, and what a test is."""

    length_s: float = 0.0
    """The length of the current or the last wait; 0 if the next one is the first."""
    until: float = -math.inf
    """When the next test is due."""

    def double(self, now: float, first_s: float, longest_s: float) -> None:
        """Begin a wait that is twice as long as the last one, but at least `first_s` and at most `longest_s`."""
        self.length_s = min(longest_s, max(first_s, 2 * self.length_s))
        self.until = now + self.length_s

    def repeat(self, now: float) -> None:
        """Begin a wait as long as the last one, so that no second test begins while one is under way."""
        self.until = now + self.length_s

    def end(self, now: float) -> None:
        """Make a test due now. If it fails, the wait goes on growing from its present length."""
        self.until = now

    def is_over(self, now: float) -> bool:
        """Return True if a test is due."""
        return now >= self.until
