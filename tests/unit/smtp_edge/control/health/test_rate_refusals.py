"""When a host that refuses mail because of a rate is a finding."""

import dataclasses
import math
from datetime import UTC, datetime

import pytest

from router.decision import Hop, OutcomeKind
from router.reading import Stage
from smtp_edge.base.monitoring.causes import WARNING, Cause, Variant
from smtp_edge.base.monitoring.findings import Finding
from smtp_edge.base.replies.reader import SHIPPED_READER, ReplyContext
from smtp_edge.control.health.facts import HealthInputs
from smtp_edge.control.health.judge import judge
from smtp_edge.control.health.rate_refusals import RateRefusals
from smtp_edge.core.send.attempt import AttemptResult
from smtp_edge.reply import Reply

TOO_FAST = Reply(450, "You are sending too many emails too fast.")


def find(refused_at, now, *, accepted_at=-math.inf, reply=TOO_FAST, hop="host:ses", **keys):
    """Let a hop refuse mail at these times, and return the findings at the time `now`."""
    times = [0]
    refusals = RateRefusals(
        lambda: datetime.fromtimestamp(times[-1], UTC), lambda _: accepted_at if times[-1] else -math.inf
    )
    reading = dataclasses.replace(SHIPPED_READER.read(reply, Stage.RCPT, ReplyContext()), **keys)
    result = AttemptResult(OutcomeKind.HOP_TEMPFAIL, (reply,), reply=reply, reading=reading)
    for at in refused_at:
        times.append(at)
        refusals.note_attempt(Hop.parse(hop), None, result)
    times.append(now)
    return list(refusals.list_findings())


@pytest.mark.parametrize(
    ("refused_at", "now", "is_shown"),
    [
        ([0, 89], 200, False),
        ([0, 90], 90, True),
        ([0, 90], 689, True),
        ([0, 90], 690, False),
        ([0, 1800], 3599, True),
        ([0, 3000, 6000], 9600, False),
        ([0, 3600], 3600, False),
    ],
)
def test_the_finding_needs_refusals_over_90_seconds_and_goes_if_no_mail_comes(refused_at, now, is_shown):
    assert bool(find(refused_at, now)) is is_shown


@pytest.mark.parametrize(
    "keys",
    [
        {"accepted_at": 50},
        {"accepted_at": None},
        {"of_stranger": True},
        {"from_destination": True},
        {"hop": "mx:example.net"},
        {"reply": Reply(450, "Mailbox full")},
    ],
    ids=str,
)
def test_these_refusals_are_no_finding(keys):
    assert find([0, 100], 100, **keys) == []


def test_the_finding_quotes_the_host_and_hides_no_other():
    (rate,) = find([0, 120], 120)
    assert rate.text == f"ses has refused all mail for 2 min because of a limit: {TOO_FAST}"
    throttled = Finding(Cause.THROTTLED, "ses", WARNING, "mail waits")
    paused = Finding(Cause.EXIT_REFUSING, "ses", WARNING, "paused")
    findings = judge(HealthInputs(name="a", problems=[throttled], rate_refusals=[rate]))
    assert [(item.cause, item.variant) for item in findings] == [("throttled", ""), ("exit-refusing", Variant.RATE)]
    (finding,) = judge(HealthInputs(name="a", problems=[paused], rate_refusals=[rate]))
    assert (finding.text, finding.variant) == ("paused", Variant.USUAL)
