"""An exit that fails all mail is told from one that fails some messages."""

import random

import pytest

from router.decision import AttemptOutcome, Hop, HopKind, HopState, OutcomeKind
from router.explain.conditions import HopConditions
from router.health.suspensions import Suspensions
from router.links.fault_list import FaultList
from router.links.measured_link import build_link
from router.reading import About, Reading, Stage
from router.settings import RouterSettings

HOP = Hop(HopKind.SMART_HOST, "store")
FAILURES = {OutcomeKind.MESSAGE_REFUSED: Reading(About.HOST, Stage.DOT), OutcomeKind.IN_DOUBT: None}


def is_refusing_after(story, kind):
    """Play attempts at a host that answers all probes. A letter is a message that fails, and + one that passes."""
    link = build_link(HOP, "store", window_max=20, settings=RouterSettings(), rng=random.Random(1), now=0)
    for now, message in enumerate(story):
        link.begin(now)
        if message == "+":
            link.record(AttemptOutcome(HOP, OutcomeKind.ACCEPTED, now, 0.01), now)
        else:
            link.record(AttemptOutcome(HOP, kind, now, message=message, reading=FAILURES[kind]), now)
        link.record(AttemptOutcome(HOP, OutcomeKind.ACCEPTED, now, probe=True), now)
    conditions = HopConditions(FaultList(Suspensions(), lambda hop: False))
    return conditions.judge(link, len(story)).state is HopState.REFUSING


@pytest.mark.parametrize("kind", FAILURES)
@pytest.mark.parametrize(
    ("story", "is_refusing"),
    [("+abcabc", True), ("+aaaa", False), ("abcabc+", False), ("a+b+c+abcabc", False), ("abc+adefd", True)],
)
def test_only_mail_that_no_other_has_passed_shows_that_a_host_takes_none(kind, story, is_refusing):
    assert is_refusing_after(story, kind) == is_refusing


def test_connections_that_break_once_are_no_refusal():
    assert not is_refusing_after("+abcd", OutcomeKind.IN_DOUBT)
