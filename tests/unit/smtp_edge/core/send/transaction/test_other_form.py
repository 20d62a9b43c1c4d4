"""Odd mail for next hops that lack something: it arrives, changed only where it must be, or is refused aloud."""

import itertools
import re
from collections import Counter
from dataclasses import replace

import pytest
from structlog.testing import capture_logs

from router.decision import Hop, OutcomeKind
from smtp_edge.base.smtp.dot_stuffing import DotStuffing
from smtp_edge.core.send.attempt import DeliveryJob, DeliveryTarget
from smtp_edge.core.send.delivery_client import DeliveryClient
from smtp_edge.envelope import BodyType, Envelope, MailData, Recipient
from tests.e2e.support.corpora import FOLDERS, files_of
from tests.support.parts.clients import build_client
from tests.unit.smtp_edge.core.send.sending import send_and_wait
from tests.unit.smtp_edge.core.send.servers import Script, SmtpServer, smtp_server

LINE_REFUSED = "550 5.6.0 maximum line length exceeded"


def judge(body: bytes) -> str:
    """Like the servers of some providers."""
    return LINE_REFUSED if max(map(len, body.split(b"\r\n"))) > 998 else "250 2.0.0 Ok"


def build_job(content: bytes, *, smtputf8: bool = False, recipient: str = "ann@example.org") -> DeliveryJob:
    data = DotStuffing().feed(content)
    body_type = BodyType.SEVEN_BIT if content.isascii() else BodyType.EIGHT_BIT_MIME
    envelope = Envelope("sue@example.net", (Recipient(recipient),), body_type, smtputf8)
    header = data[: data.find(b"\r\n\r\n") + 4]
    return DeliveryJob("Q1", envelope, MailData(len(data), inline=data, header=header), last_resort=True)


def build_patient_client() -> DeliveryClient:
    return build_client(connect_timeout_s=5, attempt_timeout_s=30)


def target(server: SmtpServer) -> DeliveryTarget:
    return DeliveryTarget(Hop.parse("host:sink"), "127.0.0.1", server.port, tls="none")


@pytest.mark.slow
@pytest.mark.parametrize("keywords", list(itertools.product(("", "8BITMIME"), ("", "SMTPUTF8"))), ids="-".join)
@pytest.mark.parametrize("patient", [True, False])
async def test_odd_messages_arrive_or_are_refused_with_a_reason(keywords: tuple[str, ...], patient: bool) -> None:
    script = Script(keywords=tuple(filter(None, ("PIPELINING", *keywords))), judge=None if patient else judge)
    client, outcomes = build_patient_client(), Counter[str]()
    async with smtp_server(script) as server:
        for path in (path for name in FOLDERS for path in files_of(name)):
            content = re.sub(rb"\r\n|\r|\n", b"\r\n", path.read_bytes()).rstrip(b"\r\n") + b"\r\n"
            job = build_job(content, smtputf8=not content.partition(b"\r\n\r\n")[0].isascii())
            result = await send_and_wait(client, target(server), job)
            taken = server.seen.bodies[-1] if server.seen.bodies else b""
            if result.kind is OutcomeKind.ACCEPTED:
                assert "8BITMIME" in keywords or taken.isascii(), path
                assert result.converted or taken == job.data.inline, path
                outcomes["converted" if result.converted else "unchanged"] += 1
            else:
                assert result.reason.partition("; ")[2], path
                outcomes["refused"] += 1
    await client.close()
    assert outcomes["refused"] <= outcomes["unchanged"] / 50
    if keywords == ("8BITMIME", "SMTPUTF8") and patient:
        assert set(outcomes) <= {"unchanged"}


@pytest.mark.parametrize(
    ("field", "last_resort", "is_sent", "level"),
    [
        ("Subject: Grüße", False, True, "info"),
        ("DKIM-Signature: v=1", False, False, None),
        ("DKIM-Signature: v=1", True, True, "warning"),
        ("To: é@b.test, ann@b.test", False, False, None),
        ("Content-Type: multipart/signed; boundary=b", False, False, None),
    ],
)
async def test_another_hop_is_asked_first_only_if_a_conversion_does_harm(field, last_resort, is_sent, level):
    client = build_patient_client()
    job = build_job(f"{field}\r\n\r\n--b\r\n\r\nGrüße\r\n--b--\r\n".encode(), smtputf8=not field.isascii())
    async with smtp_server(Script(keywords=())) as server:
        with capture_logs() as events:
            result = await send_and_wait(client, target(server), replace(job, last_resort=last_resort))
    await client.close()
    assert (result.unable, len(server.seen.bodies)) == (not is_sent, is_sent)
    assert next((event["log_level"] for event in events if event["event"] == "message.converted"), None) == level


@pytest.mark.parametrize(
    ("field", "text", "reply", "count"),
    [
        ("Subject: x", "a" * 999, "550 rule 17", 2),
        ("Subject: x", "a\0b", "554 rule 17", 2),
        ("Subject: " + "a " * 500, "x", "550 rule 17", 2),
        ("Subject: x", "Grüße", "550 rule 17", 1),
        ("Subject: x", "a" * 999, "451 rule 17", 1),
        ("DKIM-Signature: v=1", "a" * 999, "550 rule 17", 1),
        ("DKIM-Signature: v=1", "a" * 999, LINE_REFUSED, 2),
        ("Content-Type: multipart/signed; boundary=b", "a" * 999, "550 rule 17", 1),
    ],
    ids=["line", "nul", "header", "no flaw", "deferred", "dkim", "dkim, flaw named", "signed"],
)
async def test_a_flawed_message_is_converted_once_after_any_refusal(field: str, text: str, reply: str, count: int):
    client, bodies = build_patient_client(), []
    script = Script(keywords=("8BITMIME",), judge=lambda body: bodies.append(body) or reply)
    async with smtp_server(script) as server:
        result = await send_and_wait(client, target(server), build_job(f"{field}\r\n\r\n{text}\r\n".encode()))
    await client.close()
    assert (len(set(bodies)), len(bodies), result.reply.code) == (count, count, int(reply[:3]))


async def test_domains_of_the_envelope_become_a_labels() -> None:
    client = build_patient_client()
    async with smtp_server(Script(keywords=())) as server:
        job = build_job(b"Subject: x\r\n\r\nx\r\n", smtputf8=True, recipient="ann@straße.example")
        assert (await send_and_wait(client, target(server), job)).kind is OutcomeKind.ACCEPTED
        assert server.seen.said("RCPT") == ["RCPT TO:<ann@xn--strae-oqa.example>"]
        job = build_job(b"Subject: x\r\n\r\nx\r\n", smtputf8=True, recipient="jürgen@example.org")
        result = await send_and_wait(client, target(server), job)
        assert result.reason.endswith("; jürgen@example.org has no form in ASCII")
    await client.close()


async def test_the_reply_for_a_bounce_names_the_field_and_the_address_that_cannot_be_converted() -> None:
    client = build_patient_client()
    async with smtp_server(Script(keywords=())) as server:
        job = build_job("Reply-To: café@example.org\r\n\r\nx\r\n".encode(), smtputf8=True)
        result = await send_and_wait(client, target(server), replace(job, last_resort=True))
    await client.close()
    assert str(result.replies[0]).endswith("; in the header field Reply-To, café@example.org has no form in ASCII")


async def test_only_recipients_without_a_form_in_ascii_are_unfit() -> None:
    client = build_patient_client()
    job = build_job(b"Subject: x\r\n\r\nx\r\n", smtputf8=True)
    addresses = ("ann@example.org", "café@example.org", "bob@straße.example", "cat@\u2603.example")
    job = replace(job, envelope=replace(job.envelope, recipients=tuple(map(Recipient, addresses))))
    async with smtp_server(Script(keywords=())) as server:
        result = await send_and_wait(client, target(server), job)
    await client.close()
    assert (result.unable, result.unfit) == (True, {1, 3})


@pytest.mark.parametrize(
    ("field", "sent"),
    [
        ("To: é@b.test, ann@b.test", [b"To: =?utf-8?b?w6lAYi50ZXN0?= :;, ann@b.test"]),
        ("Cc: all: ann@b.test, é@b.test;", [b"Cc: all: ann@b.test, (=?utf-8?b?w6lAYi50ZXN0?=);"]),
        ("From: é@b.test", []),
    ],
)
async def test_another_recipient_without_a_form_in_ascii_is_shown_as_text(field: str, sent: list[bytes]) -> None:
    client = build_patient_client()
    async with smtp_server(Script(keywords=())) as server:
        await send_and_wait(client, target(server), build_job(f"{field}\r\n\r\nx\r\n".encode(), smtputf8=True))
    await client.close()
    assert [body.partition(b"\r\n")[0] for body in server.seen.bodies] == sent
