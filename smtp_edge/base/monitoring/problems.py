"""Keeps the list of a node's current problems, which `smtpmesh health` and `smtpmesh status` show.

A log line is seen once, if at all. Any part of the node that cannot do its job also reports that here, under a key of
its choice, and clears the key when the job works again.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from dataclasses import dataclass

from smtp_edge.base.monitoring.error_text import tidy_error_text

PROBLEMS_COUNT_MAX = 100
"""The most problems that a node shows. Beyond this, the one that was reported longest ago is dropped."""
TEXT_CHARACTERS_MAX = 400


@dataclass(frozen=True, slots=True)
class Problem:
    """A fault or warning that `smtpmesh health` shows to the operator."""

    key: str
    """Identifies the problem, such as `takeover:relay-b`."""
    text: str
    """One line that says what is wrong and, if possible, how to fix it."""
    critical: bool
    """True if mail is stuck or at risk; False for a warning."""
    advice: str = ""
    """Further lines that show how to fix the problem, such as a section for node.toml."""


class Problems:
    """The current problems of one node. Use it on the event loop only."""

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now = now
        self._problems: dict[str, tuple[Problem, float]] = {}
        """Each problem with the time at which it ends by itself."""

    def report(
        self, key: str, text: str, *, critical: bool = True, lasts_s: float = math.inf, advice: str = ""
    ) -> None:
        """Show a problem until `clear` is called or `lasts_s` has passed. It replaces an earlier one with this key."""
        line = " ".join(tidy_error_text(text)[:TEXT_CHARACTERS_MAX].split()).encode("utf-8", "replace").decode()
        self.clear(key)
        self._problems[key] = Problem(key, line, critical, advice), self._now() + lasts_s
        if len(self._problems) > PROBLEMS_COUNT_MAX:
            self.clear(next(iter(self._problems)))

    def clear(self, key: str) -> None:
        """Stop showing the problem with this key, if there is one."""
        self._problems.pop(key, None)

    def current(self) -> list[Problem]:
        """Return the problems that have not ended, sorted by key."""
        now = self._now()
        return [problem for _, (problem, until) in sorted(self._problems.items()) if now < until]
