"""Neither a stranger nor another login gets a signature for an own From address, from this node or a provider."""

from dataclasses import replace
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from smtp_edge.auth.senders import SenderMap
from smtp_edge.config.sections.listeners import ListenerSettings
from smtp_edge.config.values.section import parse_section
from smtp_edge.core.dispatch.schedule import leaving_header
from smtp_edge.core.receive.policy.relay_policy import RelayPolicy
from smtp_edge.features.builtin_sinks.dkim.sink import DKIM
from smtp_edge.features.builtin_sinks.rewrite import Rewrite
from smtp_edge.sinks.api import Message, Sink
from smtp_edge.sinks.engine.chain import ConfiguredSink, SinkChain
from smtp_edge.sinks.engine.session_hooks import SessionHooks
from tests.unit.smtp_edge.core.dispatch.expand.aliased_mail import ROOT, alias, bench_of
from tests.unit.smtp_edge.core.dispatch.fakes import idle, message
from tests.unit.smtp_edge.features.builtin_sinks.dkim_keys import write

FORGED = b"From: ceo@relay.test\r\n\r\ntext\r\n"
REPLACED = b'From: "ceo at relay.test (unverified)" <unverified@relay.test>\r\n'
SENDERS = SenderMap("shop: @shop.relay.test\nceo: ceo@relay.test\ncrm: *\n")


class Results(Sink):
    def __init__(self, value: str) -> None:
        self.value = value

    async def data(self, message: Message) -> None:
        message.add_header("Authentication-Results", self.value)


async def forward(folder: Path, content: bytes, *sinks: Sink, **facts) -> tuple[bytes, bytes]:
    """Send a message to an alias, and return its header as it was stored and as the smart host has got it."""
    sinks = (*sinks, alias("ops@far.test"))
    async with bench_of(folder, *sinks) as bench:
        hooks = SessionHooks(SinkChain([ConfiguredSink(str(number), sink) for number, sink in enumerate(sinks)]))
        received = replace(message(ROOT, sender="cy@far.test", body=content), **facts)
        if hooks.concerns(received):
            received = await hooks.data(received, bench.acceptor.spool)
        await bench.acceptor.accept(received)
        await idle(bench)
    return received.data.header, bench.client.attempts[-1][1].data.header


def build_signer(folder: Path) -> DKIM:
    return DKIM("relay.test", "mesh", str(write(folder, Ed25519PrivateKey.generate())), mail="own")


@pytest.fixture
def account(monkeypatch: pytest.MonkeyPatch) -> None:
    """The smart host has a login."""
    monkeypatch.setattr(leaving_header, "has_credentials", lambda _: True)
    monkeypatch.setattr(leaving_header, "NO_SMART_HOST", None)


@pytest.mark.usefixtures("account")
@pytest.mark.parametrize(
    ("given", "added", "is_replaced"),
    [
        (b"", "", True),
        (b"", "mx; dmarc=pass header.from=relay.test", False),
        (b"", 'mx; spf=pass smtp.mailfrom="; dmarc=pass"@far.test; dmarc=fail', True),
        (b"Authentication-Results: mx; dmarc=pass\r\n", "", True),
    ],
)
async def test_a_provider_gets_no_unproven_own_author(tmp_path: Path, given, added, is_replaced) -> None:
    stored, sent = await forward(tmp_path, given + FORGED, *([Results(added)] if added else []), stranger=True)
    assert b"\nFrom: ceo@relay.test\r\n" in stored
    assert (REPLACED in sent, b"\nFrom: ceo@relay.test\r\n" in sent) == (is_replaced, not is_replaced)


@pytest.mark.usefixtures("account")
@pytest.mark.parametrize("listed", ["shop.test", "inline:{shop.test=ok}"])
@pytest.mark.parametrize(("domain", "is_replaced"), [("shop.test", True), ("far.test", False)])
async def test_each_relay_domain_counts_as_own(tmp_path: Path, listed, domain, is_replaced) -> None:
    section = {"listen": "127.0.0.1:0", "relay_domains": ["relay.test", listed]}
    policy = RelayPolicy(parse_section(ListenerSettings, section))
    content = f"From: ceo@{domain}\r\n\r\ntext\r\n".encode()
    _, sent = await forward(tmp_path, content, stranger=True, is_relay_domain=policy.is_relay_domain)
    assert (f"<unverified@{domain}>".encode() in sent) is is_replaced


@pytest.mark.usefixtures("account")
async def test_own_mail_that_returns_with_its_signature_keeps_its_author(tmp_path: Path) -> None:
    signer = build_signer(tmp_path)
    signed, _ = await forward(tmp_path / "out", FORGED, signer)
    _, sent = await forward(tmp_path / "back", signed + b"text\r\n", signer, stranger=True)
    assert b"\nFrom: ceo@relay.test\r\n" in sent


async def test_a_host_without_an_account_gets_the_author_as_it_came(tmp_path: Path) -> None:
    _, sent = await forward(tmp_path, FORGED, stranger=True)
    assert b"\nFrom: ceo@relay.test\r\n" in sent


@pytest.mark.usefixtures("account")
async def test_an_outgoing_table_rewrites_a_strangers_author_only_on_the_way_out(tmp_path: Path) -> None:
    table = Rewrite(tables=["inline:{@web1.internal=@relay.test}"], outgoing=True)
    stored, sent = await forward(tmp_path, b"From: cron@web1.internal\r\n\r\ntext\r\n", table, stranger=True)
    assert (b"\nFrom: cron@web1.internal" in stored, b"\nFrom: cron@relay.test" in sent) == (True, True)


@pytest.mark.parametrize(
    ("user", "author", "is_signed"),
    [("ceo", "ceo", True), ("crm", "ceo", True), ("shop", "news", True), ("shop", "CEO", False), ("new", "ceo", False)],
)
async def test_an_address_that_a_line_names_is_signed_only_for_its_logins(tmp_path: Path, user, author, is_signed):
    content = f"From: {author}@relay.test\r\n\r\ntext\r\n".encode()
    _, sent = await forward(
        tmp_path, content, build_signer(tmp_path), is_anothers=lambda address: SENDERS.is_anothers(user, address)
    )
    assert (b"DKIM-Signature" in sent) is is_signed
