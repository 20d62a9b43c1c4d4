"""Rules that have to hold where two ways meet, at a node with a scripted client."""

from dataclasses import replace
from pathlib import Path

import pytest

from gossip.linkstate import TlsLevel
from router.decision import Hop
from router.policy import RoutePolicy, RouteRule, RouteTable
from smtp_edge.base.smtp.headers.origin_field import record_origin, split_origin
from smtp_edge.config.settings import SmartHostSettings
from smtp_edge.core.send.attempt import DeliveryTarget
from smtp_edge.envelope import HEADER_KEPT_MAX, Origin, Recipient
from smtp_edge.reply import Reply
from smtp_edge.sinks.api import Mail
from tests.unit.smtp_edge.control.queue_orders import Nowhere
from tests.unit.smtp_edge.core.dispatch.fakes import Bench, Ordered, message
from tests.waiting import until

DEFAULT = RouteRule("default", ("*",), ("h",))
SIGNED = b"DKIM-Signature: v=1; d=example.org; h=from:X-SMTPAPI\r\n"
INSTRUCTED = b'X-SMTPAPI: {"category": "late"}\r\nSubject: hello\r\n\r\nhello\r\n'


def use_provider(bench: Bench, provider: str) -> None:
    settings = SmartHostSettings(name="h", host="h.test", provider=provider)
    bench.targets["host:h"] = DeliveryTarget(Hop.parse("host:h"), "h.test", 25, settings=settings)


async def relay(bench: Bench, content: bytes, *, stranger: bool = False) -> bytes:
    """Return a message as the next hop gets it."""
    bench.client.attempts.clear()
    await bench.acceptor.accept(replace(message(body=content), stranger=stranger))
    await until(lambda: bench.client.attempts)
    ((_, job),) = bench.client.attempts
    return job.prefix + job.data.inline


@pytest.mark.parametrize(
    ("provider", "signature", "stays"),
    [("sendgrid", b"", True), ("", b"", True), ("ses", b"", False), ("m365", b"", False), ("ses", SIGNED, True)],
)
async def test_a_field_for_one_provider_is_removed_at_another(tmp_path: Path, provider, signature, stays) -> None:
    async with Bench(tmp_path, Ordered("host:h")) as bench:
        use_provider(bench, provider)
        assert (b"X-SMTPAPI: " in await relay(bench, signature + INSTRUCTED)) is stays


async def test_a_strangers_field_is_removed_after_a_content_filter_has_returned_it(tmp_path: Path) -> None:
    async with Bench(tmp_path, Ordered("host:h")) as bench:
        filtered = await relay(bench, INSTRUCTED, stranger=True)
        assert b"X-SMTPAPI" in filtered
        use_provider(bench, "sendgrid")
        assert b"X-SMTPAPI" not in await relay(bench, filtered)


async def test_a_list_manager_keeps_its_own_field_beside_a_strangers(tmp_path: Path) -> None:
    async with Bench(tmp_path, Ordered("host:h")) as bench:
        post = await relay(bench, b"X-SES-Outgoing: 1\r\n\r\nhello\r\n", stranger=True)
        use_provider(bench, "ses")
        sent = await relay(bench, b"X-SES-CONFIGURATION-SET: lists\r\n" + post)
        assert (b"X-SES-CONFIGURATION-SET:" in sent, b"X-SES-Outgoing:" in sent) == (True, False)


async def test_a_route_finds_its_field_beyond_the_header_that_is_kept(tmp_path: Path) -> None:
    async with Bench(tmp_path, Nowhere()) as bench:
        bench.reload(RouteTable([RouteRule("files", ("*",), ("h",), headers=("x-files: *",)), DEFAULT]))
        long = message(body=b"To: ann@example.org\r\n" * 4000 + b"X-Files: 1\r\n\r\nhello\r\n")
        await bench.acceptor.accept(replace(long, data=replace(long.data, header=long.data.header[:HEADER_KEPT_MAX])))
        assert [claim.delivery.class_id for claim in await bench.store.list()] == ["files"]


@pytest.mark.parametrize(("sender", "is_quoted"), [("hr@example.org", False), ("sue@example.org", True)])
async def test_the_bounce_for_a_refused_recipient_keeps_the_rules_of_its_route(tmp_path: Path, sender, is_quoted):
    async with Bench(tmp_path, Ordered("host:h")) as bench:
        strict = RouteRule("hr", ("*",), ("h",), RoutePolicy(tls_min=TlsLevel.VERIFIED), senders=("hr@example.org",))
        bench.reload(RouteTable([strict, DEFAULT]))
        sent = message(sender=sender)
        await bench.acceptor.accept(replace(sent, refused=((sent.envelope.recipients[0], Reply(550, "no", "5.7.1")),)))
        await until(lambda: bench.client.attempts)
        ((_, bounce),) = bench.client.attempts
        assert (bounce.envelope.sender, b"hello" in bounce.data.inline) == ("", is_quoted)


async def test_mail_that_a_sink_passes_on_keeps_requiretls(tmp_path: Path) -> None:
    async with Bench(tmp_path, Nowhere()) as bench:
        origin = replace(message().envelope, requiretls=True).with_origin(Origin("sue@example.net")).origin
        kept, _ = split_origin(record_origin(origin, "sue@example.net"))
        mail = Mail("list@example.org", (Recipient("ann@example.org"),), b"Subject: x\r\n\r\n", origin=kept)
        await bench.acceptor.originate(mail, "sink lists")
        assert [claim.entry.envelope.requiretls for claim in await bench.store.list()] == [True]
