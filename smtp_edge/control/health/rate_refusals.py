"""Finds the smart hosts that refuse all mail because of a rate, for the finding `exit-refusing`.

The router takes such replies for a limit and not for a fault, and uses the spare, so no mail need wait. It also forgets
a pause that no mail tests, as between the messages of a quiet site. This record is only for people, and changes no
route. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from datetime import datetime
from typing import NamedTuple

from router.decision import ACCEPTED, Hop, HopKind
from router.limits.learned import LONG_PAUSE_S, TRIAL_MAX_S
from router.reading import ABOUT_A_LIMIT, Reading
from smtp_edge.base.monitoring.amounts import duration
from smtp_edge.base.monitoring.findings import WARNING, Cause, Failure, Finding, Variant
from smtp_edge.base.monitoring.problems import tidy_line
from smtp_edge.core.queue.entry import Claim
from smtp_edge.core.send.attempt import AttemptResult

SHOWN_MIN_S = TRIAL_MAX_S
"""After the last refusal, the finding stays for as long as the refusals had lasted, and at least for this time."""
SHOWN_MAX_S = 3600.0
"""It stays at most for this time. A refusal after that begins a new run."""


class _Run(NamedTuple):
    """The refusals of one host since it last accepted a message."""

    first_at: float
    last_at: float
    failure: Failure
    reply: str


class RateRefusals:
    """The record of one node.

    `find_accepted_at` returns when a host last accepted any message, such as a canary, or None if it is not in use.
    """

    def __init__(
        self, now: Callable[[], float], clock: Callable[[], datetime], find_accepted_at: Callable[[Hop], float | None]
    ) -> None:
        self._now = now
        self._clock = clock
        self._find_accepted_at = find_accepted_at
        self._runs: dict[Hop, _Run] = {}

    def note_attempt(self, hop: Hop, _claim: Claim, result: AttemptResult) -> None:
        """Count a finished attempt. This is for the hook `attempted`."""
        if result.kind is ACCEPTED or result.own_reply or hop.kind is not HopKind.SMART_HOST:
            return
        if result.reading is None or not _is_limit_of_host(result.reading):
            return
        now = self._now()
        run = self._find_run(hop)
        failure = Failure(self._clock().timestamp())
        self._runs[hop] = _Run(run.first_at if run else now, now, failure, result.reason or str(result.reply))

    def list_findings(self) -> Iterator[Finding]:
        """Yield a warning for each host that has refused all mail for `LONG_PAUSE_S`, and has done so lately."""
        for hop in self._runs:
            run = self._find_run(hop)
            if run is None:
                continue
            lasted_s = run.last_at - run.first_at
            if lasted_s >= LONG_PAUSE_S and self._now() - run.last_at < max(lasted_s, SHOWN_MIN_S):
                yield _describe(hop.name, run)

    def _find_run(self, hop: Hop) -> _Run | None:
        """Return the run of a host, unless it has ended."""
        run = self._runs.get(hop)
        accepted_at = self._find_accepted_at(hop)
        if run is None or accepted_at is None or accepted_at >= run.first_at:
            return None
        return run if self._now() - run.last_at < SHOWN_MAX_S else None


def _is_limit_of_host(reading: Reading) -> bool:
    return reading.about in ABOUT_A_LIMIT and not (reading.of_stranger or reading.from_destination)


def _describe(name: str, run: _Run) -> Finding:
    text = f"{name} has refused all mail for {duration(run.last_at - run.first_at)} because of a limit: {run.reply}"
    return Finding(Cause.EXIT_REFUSING, name, WARNING, tidy_line(text), variant=Variant.RATE, failures=(run.failure,))
