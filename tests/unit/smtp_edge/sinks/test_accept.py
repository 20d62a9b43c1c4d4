"""`Accept` at `data` is about the recipients that its rule selects, and a skipped signer is reported."""

import asyncio

import pytest
import structlog

from smtp_edge.base.monitoring.causes import NOTE, Cause
from smtp_edge.control.health.failing_sinks import SKIPPED_SIGNER_S, find_failing_sinks
from smtp_edge.sinks.api import Accept, Message, Reject, Sink, Verdict
from smtp_edge.sinks.engine.chain import ConfiguredSink
from smtp_edge.sinks.engine.rules import parse_rule
from smtp_edge.sinks.testing import ask

MAIL = b"Subject: x\r\n\r\nhello\r\n"
ABUSE = "abuse@example.org"
ANN = "ann@example.org"


class Says(Sink):
    def __init__(self, verdict: Verdict | None = None, *, adds: str = "", signs: bool = False) -> None:
        self.verdict = verdict
        self.adds = adds
        self.signs = signs
        self.seen: list[str] = []

    async def data(self, message: Message) -> Verdict | None:
        self.seen += [recipient.address for recipient in message.envelope.recipients]
        if self.adds:
            message.add_recipient(self.adds)
        return self.verdict


def bind(name: str, sink: Sink, to: str = "*") -> ConfiguredSink:
    return ConfiguredSink(name, sink, parse_rule(f"rcpt to={to}", events=["data"]))


async def test_an_exemption_for_one_recipient_leaves_the_filter_on_for_the_others() -> None:
    scanner = Says(Reject("a virus"))
    configured_sinks = [bind("exempt", Says(Accept(), adds="copy@example.org"), ABUSE), bind("scanner", scanner)]
    outcome = await ask(configured_sinks, MAIL, recipients=[ABUSE, ANN], stranger=True)
    assert scanner.seen == [ANN]
    assert outcome.held == ((ANN, "refused by sink scanner: 550 5.7.1 a virus"),)


@pytest.mark.parametrize(
    ("recipients", "verdict", "signed_for", "is_signed", "is_reported"),
    [
        ([ABUSE], None, "*", False, True),
        ([ABUSE, ANN], None, "*", True, False),
        ([ABUSE, ANN], Reject("no"), "*", False, True),
        ([ABUSE, ANN], None, ABUSE, False, True),
        ([ABUSE], None, ANN, False, False),
    ],
)
async def test_a_signer_that_accept_has_skipped_is_logged_once_and_noted(
    recipients: list[str], verdict: Verdict | None, signed_for: str, is_signed: bool, is_reported: bool
) -> None:
    signer = Says(signs=True)
    configured_sinks = [
        bind("exempt", Says(Accept()), ABUSE),
        bind("filter", Says(verdict)),
        bind("dkim", signer, signed_for),
    ]
    with structlog.testing.capture_logs() as lines:
        for _ in range(2):
            await ask(configured_sinks, MAIL, recipients=recipients)
    assert bool(signer.seen) is is_signed
    warnings = [(line["sink"], line["signer"]) for line in lines if line["event"] == "sink.signer_skipped"]
    assert warnings == [("exempt", "dkim")] * is_reported
    now = asyncio.get_running_loop().time()
    findings = [(found.cause, found.subject, found.level) for found in find_failing_sinks(configured_sinks, now)]
    assert findings == [(Cause.SIGNER_SKIPPED, "exempt", NOTE)] * is_reported
    assert not list(find_failing_sinks(configured_sinks, now + SKIPPED_SIGNER_S + 1))
