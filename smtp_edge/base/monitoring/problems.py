"""Keeps the problems that the parts of a node report. They are among the facts from which its findings are made.

A log line is seen once, if at all. Any part of the node that cannot do its job also shows that here, with a `Cause` and
a subject, and clears it when the job works again.
"""

import math
import time
from collections.abc import Callable

from smtp_edge.base.monitoring.causes import Cause, Level, Variant
from smtp_edge.base.monitoring.error_text import tidy_error_text
from smtp_edge.base.monitoring.findings import TEXT_CHARACTERS_MAX, Failure, Finding

PROBLEMS_COUNT_MAX = 100
"""The most problems that a node shows. Beyond this, the one that was reported longest ago is dropped."""


class Problems:
    """The current problems of one node. Use it on the event loop only."""

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now = now
        self._problems: dict[tuple[Cause, str], tuple[Finding, float]] = {}
        """Each problem with the time at which it ends by itself."""
        self.on_clear: Callable[[Finding], None] = lambda _problem: None
        """Called with each problem that the part which has shown it declares to be over."""

    def show(
        self,
        cause: Cause,
        subject: str,
        text: str,
        *,
        level: Level | None = None,
        lasts_s: float = math.inf,
        advice: str = "",
        key: str = "",
        waiting: int = 0,
        variant: Variant = Variant.USUAL,
        failures: tuple[Failure, ...] = (),
    ) -> None:
        """Show a problem until `clear` is called or `lasts_s` has passed, by default with the level of its cause.

        `subject` names what has failed, and is empty for the node itself. The problem replaces an earlier one with the
        same cause and `key`, which is the subject unless several parts report on one subject.
        """
        level = cause.level if level is None else level
        problem = Finding(
            cause,
            tidy_line(subject),
            level,
            tidy_line(text),
            advice,
            waiting=waiting,
            variant=variant,
            failures=failures,
        )
        self._problems.pop((cause, key or subject), None)
        self._problems[cause, key or subject] = problem, self._now() + lasts_s
        if len(self._problems) > PROBLEMS_COUNT_MAX:
            del self._problems[next(iter(self._problems))]

    def clear(self, cause: Cause, key: str = "") -> None:
        """Stop showing the problem with this cause and this subject or key, if there is one."""
        if (cause, key) in self._problems:
            problem, _ = self._problems.pop((cause, key))
            self.on_clear(problem)

    def current(self) -> list[Finding]:
        """Return the problems that have not ended, sorted by cause and key."""
        now = self._now()
        return [problem for _, (problem, until) in sorted(self._problems.items()) if now < until]


def tidy_line(text: str) -> str:
    """Return text, which may quote an error or a remote server, as one bounded line that can be encoded."""
    return " ".join(tidy_error_text(text)[:TEXT_CHARACTERS_MAX].split()).encode("utf-8", "replace").decode()
