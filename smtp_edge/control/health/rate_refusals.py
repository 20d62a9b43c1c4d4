"""Finds the smart hosts that refuse all mail because of a rate, for the finding `exit-refusing`.

The router takes such replies for a limit and not for a fault, and uses the spare, so no mail need wait. It also forgets
a pause that no mail tests, as between the messages of a quiet site. This record is only for people, and changes no
route. This module does no I/O.
"""

from collections.abc import Callable, Iterator
from datetime import datetime
from typing import NamedTuple

from router.decision import ACCEPTED, Hop, HopKind
from router.limits.learned import LONG_PAUSE_S, TRIAL_MAX_S
from router.reading import ABOUT_A_LIMIT, Reading
from smtp_edge.base.monitoring.amounts import duration
from smtp_edge.base.monitoring.causes import WARNING, Cause, Variant
from smtp_edge.base.monitoring.findings import Failure, Finding
from smtp_edge.base.monitoring.problems import tidy_line
from smtp_edge.core.queue.entry import Claim
from smtp_edge.core.send.attempt import AttemptResult

SHOWN_MIN_S = TRIAL_MAX_S
"""After the last refusal, the finding stays for as long as the refusals had lasted, and at least for this time."""
SHOWN_MAX_S = 3600.0
"""It stays at most for this time. A refusal after that begins a new run."""


class _Run(NamedTuple):
    """The refusals of one host since it last accepted a message. Their times are Unix seconds, as notices need them."""

    first_s: float
    last_s: float
    reply: str
    accepted_at: float | None
    """What `find_accepted_at` returned at the first refusal. The run ends when that changes."""


class RateRefusals:
    """The record of one node.

    `find_accepted_at` returns when a host last accepted any message, such as a canary, or None if it is not in use.
    """

    def __init__(self, clock: Callable[[], datetime], find_accepted_at: Callable[[Hop], float | None]) -> None:
        self._clock = clock
        self._find_accepted_at = find_accepted_at
        self._runs: dict[Hop, _Run] = {}

    def note_attempt(self, hop: Hop, _claim: Claim, result: AttemptResult) -> None:
        """Count a finished attempt. This is for the hook `attempted`."""
        if result.kind is ACCEPTED or result.own_reply or hop.kind is not HopKind.SMART_HOST:
            return
        if result.reading is None or not _is_limit_of_host(result.reading):
            return
        now_s = self._clock().timestamp()
        run = self._find_run(hop, now_s)
        reply = result.reason or str(result.reply)
        self._runs[hop] = _Run(run.first_s if run else now_s, now_s, reply, self._find_accepted_at(hop))

    def list_findings(self) -> Iterator[Finding]:
        """Yield a warning for each host that has refused all mail for `LONG_PAUSE_S`, and has done so lately."""
        now_s = self._clock().timestamp()
        for hop in self._runs:
            run = self._find_run(hop, now_s)
            if run is None:
                continue
            lasted_s = run.last_s - run.first_s
            if lasted_s >= LONG_PAUSE_S and now_s - run.last_s < max(lasted_s, SHOWN_MIN_S):
                yield _describe(hop.name, run)

    def _find_run(self, hop: Hop, now_s: float) -> _Run | None:
        """Return the run of a host, unless it has ended."""
        run = self._runs.get(hop)
        accepted_at = self._find_accepted_at(hop)
        if run is None or accepted_at is None or accepted_at != run.accepted_at:
            return None
        return run if now_s - run.last_s < SHOWN_MAX_S else None


def _is_limit_of_host(reading: Reading) -> bool:
    return reading.about in ABOUT_A_LIMIT and not (reading.of_stranger or reading.from_destination)


def _describe(name: str, run: _Run) -> Finding:
    text = f"{name} has refused all mail for {duration(run.last_s - run.first_s)} because of a limit: {run.reply}"
    failures = (Failure(run.last_s),)
    return Finding(Cause.EXIT_REFUSING, name, WARNING, tidy_line(text), variant=Variant.RATE, failures=failures)
