"""Keeps the findings of a running node: remembers since when each has existed, and logs its beginning and its end."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from datetime import datetime

import structlog

from smtp_edge.base.monitoring.findings import Finding
from smtp_edge.control.health.facts import Bounds, HealthInputs
from smtp_edge.control.health.judge import DEFAULT_BOUNDS, judge

log = structlog.get_logger()

CHECK_S = 5.0
"""The shortest pause between two checks of the node for the log."""
PER_SUBJECT_S = 0.02
"""What each member and each route adds to that pause, because judging them takes time."""


class Findings:
    """The findings of one node. Whoever asks gets fresh ones, and the log gets the changes at the same moment.

    `on_check` is called with the findings of each check.
    """

    def __init__(
        self,
        read_facts: Callable[[], HealthInputs],
        clock: Callable[[], datetime],
        on_check: Callable[[list[Finding]], None],
    ) -> None:
        self._read_facts = read_facts
        self._on_check = on_check
        self._clock = clock
        self._known: dict[str, Finding] = {}
        self._pause_s = CHECK_S

    @property
    def latest(self) -> list[Finding]:
        """The findings of the last check, which may be some seconds old."""
        return list(self._known.values())

    async def run(self) -> None:
        """Check the node from time to time, so that findings are logged even if nobody asks. Runs until cancelled."""
        while True:
            await asyncio.sleep(self._pause_s)
            self.current()

    def current(self, bounds: Bounds = DEFAULT_BOUNDS) -> list[Finding]:
        """Return the present findings, the worst first. Other `bounds` than the default ones do not affect the log."""
        facts = self._read_facts()
        before = self._known
        self._pause_s = CHECK_S + PER_SUBJECT_S * (len(facts.members) + len(facts.routes))
        self._known = {finding.key: self._date(finding) for finding in judge(facts)}
        for key, finding in before.items():
            if key not in self._known:
                lasted_s = round((self._clock() - (finding.since or self._clock())).total_seconds())
                # Event finding.ended: A finding has ended.
                log.info("finding.ended", cause=str(finding.cause), subject=finding.subject, lasted_s=lasted_s)
        for key, finding in self._known.items():
            if key not in before or before[key].level is not finding.level:
                fields = {"cause": str(finding.cause), "subject": finding.subject, "severity": finding.level.word}
                write = log.warning if finding.level else log.info
                # Event finding.began: A [finding](on-call.md) has begun, or its level has changed.
                write("finding.began", **fields, text=finding.describe(), entry=finding.entry)
        self._on_check(self.latest)
        return list(self._known.values() if bounds == DEFAULT_BOUNDS else map(self._date, judge(facts, bounds)))

    def _date(self, finding: Finding) -> Finding:
        """Return a finding with the time since which it has existed."""
        known = self._known.get(finding.key)
        return replace(finding, since=known.since if known is not None else self._clock())
