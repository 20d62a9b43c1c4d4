"""Finds the routes whose mail a smart host has deferred or left unanswered for minutes, however little that mail is.

The router needs several messages before it blames a host. This module needs only time, and decides nothing about mail.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from router.decision import ACCEPTED, Hop, HopKind
from router.health.deferrals import is_host_deferral
from router.health.suspensions import get_class_key
from router.reading import About
from smtp_edge.control.health.facts import Unserved
from smtp_edge.core.dispatch.waiting_delivery import Attempt

UNSERVED_S = 300.0
"""A route is reported when a host has failed all its mail for this long."""


class Failures(NamedTuple):
    """The failed attempts of one route at one host since a message of the route was last accepted."""

    since: float
    latest_at: float
    reason: str
    has_ordinary_mail: bool
    """False if only reports, such as bounces, have failed. Only then does an accepted report end the failures."""


class UnservedRoutes:
    """Follows the attempts of one node. All times are monotonic seconds."""

    def __init__(self) -> None:
        self.passed_at: dict[str, float] = {}
        """When any next hop last accepted mail of each class, apart from reports. It is to be read only."""
        self._report_passed_at: dict[str, float] = {}
        self._failures: dict[str, dict[Hop, Failures]] = {}

    def note_attempts(self, attempts: Sequence[Attempt], now: float) -> None:
        """Record finished attempts of one class at one hop. A message that other mail has overtaken does not count."""
        hop = attempts[0].hop
        class_id = get_class_key(attempts[0].waiting.queue_key.class_id)
        for attempt in attempts:
            is_report = not attempt.waiting.claim.entry.envelope.sender
            if attempt.result.kind is ACCEPTED and not is_report:
                self.passed_at[class_id] = now
                self._failures.pop(class_id, None)
                return
            if attempt.result.kind is ACCEPTED:
                self._note_report(class_id, now)
            elif _blames_host(attempt) and attempt.waiting.accepted_at > self._find_passed_at(class_id, is_report):
                failures = self._failures.setdefault(class_id, {})
                before = failures.get(hop, Failures(attempt.began, now, "", has_ordinary_mail=False))
                has_ordinary_mail = before.has_ordinary_mail or not is_report
                failures[hop] = Failures(before.since, now, attempt.result.reason, has_ordinary_mail)

    def _note_report(self, class_id: str, now: float) -> None:
        """Record that a report has passed, and forget the failures that only reports have met."""
        self._report_passed_at[class_id] = now
        failures = self._failures.get(class_id, {})
        for hop in [hop for hop, failed in failures.items() if not failed.has_ordinary_mail]:
            del failures[hop]

    def _find_passed_at(self, class_id: str, is_report: bool) -> float:
        """Return when mail of a class last passed that can overtake a report, or other mail."""
        passed_at = self.passed_at.get(class_id, -math.inf)
        return max(passed_at, self._report_passed_at.get(class_id, -math.inf)) if is_report else passed_at

    def find(self, waiting_since: Mapping[str, float], now: float) -> Iterator[Unserved]:
        """Yield the hosts for which mail still waits. `waiting_since` has the arrival of each class's oldest mail."""
        for class_id, by_hop in self._failures.items():
            oldest_at = waiting_since.get(class_id, now)
            for hop, failures in by_hop.items():
                lasted_s = now - max(failures.since, oldest_at)
                if lasted_s >= UNSERVED_S and oldest_at <= failures.latest_at:
                    yield Unserved(class_id, hop.name, lasted_s, failures.reason)


def _blames_host(attempt: Attempt) -> bool:
    """Return True if a smart host has left a message unanswered, or has deferred it not for the message's sake."""
    if attempt.hop.kind is not HopKind.SMART_HOST or attempt.waiting.claim.entry.stranger:
        return False
    reading = attempt.result.reading
    if reading is None:
        return attempt.silence is not None
    blames_setup = reading.about in (About.SENDER, About.ACCOUNT, About.ADDRESS) and not reading.permanent
    return not reading.of_stranger and (blames_setup or is_host_deferral(reading))
