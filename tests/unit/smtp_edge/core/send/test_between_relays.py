"""What the sender asked for survives from relay to relay: the real client speaks to the real peers' listener."""

from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest

from gossip.pki.identity import Authority
from router.decision import Hop, OutcomeKind
from smtp_edge.core.send.attempt import DeliveryTarget
from smtp_edge.envelope import BodyType, Envelope, Notify, Recipient, Transfer
from tests.support.parts.clients import build_client
from tests.support.parts.listening import build_identity, open_peer_listener
from tests.unit.smtp_edge.core.send.jobs import PREFIX, job
from tests.unit.smtp_edge.core.send.sending import send_and_wait

NOTIFY = [
    Notify.NEVER,
    Notify.FAILURE | Notify.DELAY,
    Notify.SUCCESS,
    Notify.SUCCESS | Notify.FAILURE,
    Notify.DELAY,
    Notify.SUCCESS | Notify.FAILURE | Notify.DELAY,
    Notify.FAILURE | Notify.DELAY | Notify.STATED,
]
ANN = Recipient("ann@example.org", "rfc822;Ann+2BList@example.org", Notify.SUCCESS | Notify.FAILURE)
UTF8 = Recipient("j\xf6rg@ex\xe4mple.org", "utf-8;j\xf6rg@ex\xe4mple.org", Notify.NEVER)


async def transfer(tmp_path: Path, envelope: Envelope, body: bytes) -> tuple[Envelope, bytes]:
    """Envelope and mail data as the next relay has them."""
    authority = Authority.create("test", at=datetime.now(UTC))
    us, them = build_identity(authority, "us"), build_identity(authority, "them")
    client = build_client(identity=us, connect_timeout_s=5, attempt_timeout_s=5)
    async with open_peer_listener(tmp_path, them) as door:
        target = DeliveryTarget(Hop.parse(f"peer:{them.node_id}"), door.host, door.port, tls="mesh")
        what = replace(
            job(body=body),
            envelope=envelope,
            transfer=Transfer(f"{us.node_id}/Q1/0", (us.node_id,), 3),
        )
        result = await send_and_wait(client, target, what)
        assert result.kind is OutcomeKind.ACCEPTED, result
        (message,) = door.acceptor.messages
        (arrived,) = door.acceptor.bodies()
    await client.close()
    return message.envelope, arrived


@pytest.mark.parametrize(
    "envelope",
    [
        Envelope("sue@example.net", (ANN, replace(ANN, address="bob@example.org", notify=Notify.NEVER))),
        Envelope("sue@example.net", (ANN,), envid="QQ+2B314", ret="FULL"),
        Envelope("sue@example.net", (ANN,), BodyType.EIGHT_BIT_MIME, ret="HDRS", requiretls=True),
        Envelope("s\xfcsie@example.net", (UTF8,), BodyType.EIGHT_BIT_MIME, smtputf8=True),
        Envelope("", (replace(ANN, notify=Notify.NEVER),), requiretls=True),
    ],
)
@pytest.mark.rfc("3461 5.2.1a", "5321 3.6.1", "5321 4.1.2b", "8689 2b")
async def test_the_envelope_arrives_as_it_was(tmp_path: Path, envelope: Envelope) -> None:
    arrived, body = await transfer(tmp_path, envelope, b"Subject: gr\xfc\xdfe\r\n\r\n..text\r\n")
    assert arrived == envelope
    assert body == PREFIX + b"Subject: gr\xfc\xdfe\r\n\r\n..text\r\n"


@pytest.mark.rfc("3030 3c")
async def test_binary_mail_arrives_as_it_was(tmp_path: Path) -> None:
    body = b"Subject: x\r\n\r\n\x00\r\n..dots\r\n\n.\n\r.\r end without a line end"
    envelope = Envelope("sue@example.net", (ANN,), BodyType.BINARY_MIME)
    assert await transfer(tmp_path, envelope, body) == (envelope, PREFIX + body)


@pytest.mark.parametrize("notify", NOTIFY)
@pytest.mark.rfc("3461 5.2.1a")
async def test_no_wish_is_lost(tmp_path: Path, notify: Notify) -> None:
    envelope = Envelope("sue@example.net", (replace(ANN, notify=notify), Recipient("bob@example.org")), envid="E1")
    arrived, _ = await transfer(tmp_path, envelope, b"Subject: x\r\n\r\nx\r\n")
    assert arrived == envelope


@pytest.mark.parametrize(
    ("chunk", "stored"), [(b".\r\nx\r\n", b"..\r\nx\r\n"), (b".a: b\r\n\r\nx\r\n", b"..a: b\r\n\r\nx\r\n")]
)
async def test_a_single_bdat_that_begins_with_a_dot_is_stored_stuffed(
    tmp_path: Path, chunk: bytes, stored: bytes
) -> None:
    """Unstuffed, the first line would end the message, or lose its dot, at a next hop that gets it by DATA."""
    authority = Authority.create("test", at=datetime.now(UTC))
    us, them = build_identity(authority, "us"), build_identity(authority, "them")
    async with open_peer_listener(tmp_path, them) as door:
        raw = await (await door.dial(us.client_context())).hello()
        mail = f"MAIL FROM:<sue@example.net> XTOKEN={us.node_id}/Q1/0 XTRACE={us.node_id} XAGE=3"
        raw.write(f"{mail}\r\nRCPT TO:<ann@example.org>\r\nBDAT {len(chunk)} LAST\r\n".encode() + chunk)
        assert [reply[:3] for reply in await raw.replies(3)] == ["250"] * 3
        assert door.acceptor.bodies() == [stored]
