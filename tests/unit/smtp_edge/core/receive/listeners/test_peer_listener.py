"""The peers' listener: members of the cluster only, with what a transfer carries."""

import asyncio
import ssl
from datetime import UTC, datetime
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from structlog.testing import capture_logs

from gossip.pki.identity import Authority
from router.decision import Credit
from router.uploads import LineLoad
from smtp_edge.base.smtp.peer_extension import (
    TransferFault,
    build_parameters,
    describe_credit,
    parse_credit,
    parse_transfer,
)
from smtp_edge.core.queue.history_events import strip_credit
from smtp_edge.envelope import Transfer
from tests.support.parts.listening import build_identity, open_peer_listener
from tests.waiting import LIMIT_S

NODE = "ab" * 16


@pytest.fixture
def authority() -> Authority:
    return Authority.create("test", at=datetime.now(UTC))


async def test_a_member_transfers_with_token_trace_and_age(tmp_path: Path, authority: Authority) -> None:
    peer = build_identity(authority, "peer")
    async with open_peer_listener(tmp_path, build_identity(authority, "self")) as door:
        client = await door.dial(peer.client_context())
        await client.reply()
        assert "XSMTPMESH STREAM=" in await client.say("EHLO peer.test")
        assert (await client.say(f"MAIL FROM:<a@b.c> XTOKEN={NODE}/Q1/0 XTRACE={NODE},{NODE} XAGE=12")).startswith(
            "250"
        )
        await client.say("RCPT TO:<x@anywhere.test>")
        await client.send(b"x\r\n")
        (message,) = door.acceptor.messages
        assert message.client.peer_id == peer.node_id
        assert message.transfer == Transfer(f"{NODE}/Q1/0", (NODE, NODE), 12)


@pytest.mark.parametrize("stranger", ["no certificate", "other authority"])
async def test_strangers_are_refused_with_one_line(tmp_path: Path, authority: Authority, stranger: str) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if stranger == "other authority":
        context = build_identity(Authority.create("test", at=datetime.now(UTC)), "intruder").client_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with capture_logs() as lines:
        async with open_peer_listener(tmp_path, build_identity(authority, "self")) as door:
            try:
                client = await door.dial(context)
                assert await client.reply() == ""
            except OSError, ssl.SSLError:
                pass
            async with asyncio.timeout(LIMIT_S):
                while not lines:  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
    assert [line["event"] for line in lines] == ["mesh.peer_refused"]
    assert lines[0]["reason"] in {"it showed no certificate", "its certificate is not of this cluster's authority"}


async def test_a_transfer_carries_the_state_of_the_delivery(tmp_path: Path, authority: Authority) -> None:
    peer = build_identity(authority, "peer")
    async with open_peer_listener(tmp_path, build_identity(authority, "self")) as door:
        client = await (await door.dial(peer.client_context())).hello()
        transfer = Transfer(f"{NODE}/Q1/0", (NODE,), 12, 3, 600, True)
        words = " ".join(build_parameters(transfer))
        assert (await client.say(f"MAIL FROM:<a@b.c> {words}")).startswith("250")
        await client.say("RCPT TO:<x@anywhere.test>")
        await client.send(b"x\r\n")
        assert door.acceptor.messages[0].transfer == transfer


def taken_apart(transfer: Transfer) -> dict[str, str | None]:
    words = (word.partition("=") for word in build_parameters(transfer))
    return {name: value if equals else None for name, equals, value in words}


@pytest.mark.parametrize(
    "transfer",
    [
        Transfer(f"{NODE}/Q1/0.ab12", (NODE,), 3),
        Transfer(f"{NODE}/Q1/0.ab12", (), 0, 7, 3600, True),
        Transfer(f"{NODE}/Q1/0.ab12", (), 0, 0, 1),
    ],
)
def test_a_transfer_survives_the_wire(transfer: Transfer) -> None:
    parameters = taken_apart(transfer)
    assert parse_transfer(parameters) == transfer
    assert parameters == {}


@pytest.mark.parametrize(
    "parameters",
    [
        {"XTOKEN": "short"},
        {"XTOKEN": f"{NODE}/Q1/0/../x"},
        {"XTOKEN": f"{NODE}/Q1/0", "XTRACE": "zz"},
        {"XTOKEN": f"{NODE}/Q1/0", "XTRACE": ",".join([NODE] * 101)},
        {"XTOKEN": f"{NODE}/Q1/0", "XAGE": "-1"},
        {"XTOKEN": f"{NODE}/Q1/0", "XAGE": "12345678901"},
        {"XTOKEN": f"{NODE}/Q1/0", "XATTEMPTS": "many"},
        {"XTOKEN": f"{NODE}/Q1/0", "XDUE": "1.5"},
        {"XTOKEN": f"{NODE}/Q1/0", "XDUE": "\u0663"},
    ],
)
def test_nonsense_of_a_peer_is_a_fault(parameters: dict[str, str | None]) -> None:
    with pytest.raises(TransferFault):
        parse_transfer(parameters)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("Ok: queued as Q1; backlog default=3 room=0,250,1500", Credit(3, 0, 0.25, 1.5)),
        ("Ok: queued as Q1; backlog default=3 room=7", None),
        (
            "Ok; backlog a=3 room=1,0,0 line=9,1,2,0,0,7,0,0,0",
            Credit(3, 1, 0, 0, LineLoad(9, (0, 0, 7, 0, 0, 0), 1), 2),
        ),
        ("Ok; backlog a=3 room=1,0,0 line=0,1,2,0,0,7,0,0,0", Credit(3, 1)),
        ("Ok; backlog a=3 room=1,0,0 line=9,1,2", Credit(3, 1)),
        ("Ok: queued as Q1", None),
        ("Ok; backlog a=b =3", None),
        ("Ok; backlog a=99999999999999", None),
    ],
)
def test_credit_is_parsed_from_a_reply(text: str, expected: Credit | None) -> None:
    assert parse_credit(text) == expected


@settings(derandomize=True)
@given(st.tuples(*[st.integers(0, 10**6)] * 4), st.text())
def test_any_credit_survives_encoding_and_no_text_raises(numbers: tuple[int, ...], text: str) -> None:
    room = Credit(numbers[0], numbers[1], numbers[2] / 8, numbers[3] / 8)
    assert parse_credit("Ok" + describe_credit("mx:a.example", room)) == room
    narrow = Credit(1, 1, line=LineLoad(1 + numbers[0], (*numbers, 0, 0), numbers[1]), waiting_class=2)
    assert parse_credit("Ok" + describe_credit("default", narrow)) == narrow
    assert strip_credit("Ok" + describe_credit("default", narrow)) == "Ok"
    parse_credit(f"Ok; backlog a=1 room={text}")
    parse_credit(f"Ok; backlog a=1 room=1,0,0 line={text}")
