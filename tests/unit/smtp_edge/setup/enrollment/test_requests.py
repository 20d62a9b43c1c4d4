"""The authority's answers to requests that our own client would not send, one fault at a time."""

import asyncio
import errno
import json
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from gossip.pki.identity import Identity, new_key
from smtp_edge.config.values.endpoints import Endpoint
from smtp_edge.config.values.types import NAME_CHARACTERS_MAX
from smtp_edge.setup.enrollment.authority_service import NODE, WORKERS_MAX, AuthorityError
from smtp_edge.setup.enrollment.bounded_server import BoundedServer
from smtp_edge.setup.enrollment.invitation import build_proof
from smtp_edge.setup.enrollment.names import REPLACED_FILE, NodeNames
from tests.support.parts.served_authority import AUTHORITY, NOW, SECRET, Serving, invitation

KEY = new_key()[1].decode()
MEMBER = Identity(AUTHORITY.certificate_pem, *AUTHORITY.issue("mx2", at=NOW))


class Connection:
    """Stands in for the writer of a TLS connection, and remembers the last line."""

    def __init__(self, certificate: bytes | None = None) -> None:
        self.certificate = certificate
        self.is_kept = False
        self.answer: Any = None

    def get_extra_info(self, name: str) -> Any:
        return ("192.0.2.9", 4711) if name == "peername" else self

    def getpeercert(self, binary_form: bool) -> bytes | None:
        return self.certificate if binary_form else None

    def write(self, line: bytes) -> None:
        self.answer = json.loads(line)

    def keep(self) -> None:
        self.is_kept = True

    def close(self) -> None:
        pass

    async def drain(self) -> None:
        pass

    wait_closed = drain


async def exchange(serving: Serving, request: object, certificate: bytes | None = None) -> Connection:
    reader = asyncio.StreamReader()
    reader.feed_data(request if isinstance(request, bytes) else json.dumps(request).encode())
    reader.feed_eof()
    connection = Connection(certificate)
    await serving.service._serve(reader, connection, connection.keep)
    return connection


async def join(serving: Serving, **wish: object) -> Connection:
    payload = json.dumps({"name": "mx4", "hostname": "machine", "keys": [KEY], **wish})
    proof = build_proof(SECRET, NODE, serving.service._identity.certificate_der, payload)
    return await exchange(serving, {"request": "join", "payload": payload, "proof": proof})


async def test_a_node_gets_the_name_that_it_wants_and_keeps_its_connection(tmp_path: Path) -> None:
    serving = Serving(tmp_path, invitation())
    assert (await join(serving)).is_kept
    assert [(item.name, item.client, item.renewed) for item in serving.signed] == [("mx4", "192.0.2.9", False)]
    assert await serving.service.run()


async def test_an_authority_without_an_invitation_only_renews(tmp_path: Path) -> None:
    serving = Serving(tmp_path, None)
    assert "not known here" in (await join(serving)).answer["refused"]
    assert "refused" in (await exchange(serving, {"request": "renew"})).answer
    assert not (await exchange(serving, {"request": "check"})).is_kept
    assert (await exchange(serving, {"request": "renew"}, MEMBER.certificate_der)).is_kept
    assert [(item.name, item.renewed) for item in serving.signed] == [("mx2", True)]


async def test_an_invitation_that_nobody_uses_expires(tmp_path: Path) -> None:
    assert await Serving(tmp_path, invitation(ends_at=NOW)).service.run() is False


@pytest.mark.parametrize(
    ("wish", "words"),
    [
        ({"keys": "k"}, "1 to 64 keys"),
        ({"keys": []}, "1 to 64 keys"),
        ({"keys": [KEY] * (WORKERS_MAX + 1)}, "1 to 64 keys"),
        ({"keys": ["no key"]}, "not a PEM public key"),
        ({"name": "two words"}, "is no name"),
        ({"name": "x" * (NAME_CHARACTERS_MAX - 1), "keys": [KEY, KEY]}, "is no name"),
        ({"name": "desk"}, "is in admin.operators"),
        ({"name": "MX2"}, "is in use"),
    ],
)
async def test_a_wish_that_cannot_be_granted_uses_up_nothing(tmp_path: Path, wish: dict[str, Any], words: str) -> None:
    serving = Serving(tmp_path, invitation())
    refused = await join(serving, **wish)
    assert words in refused.answer["refused"]
    assert (refused.is_kept, serving.signed) == (False, [])
    assert "payload" in (await join(serving, name="x" * NAME_CHARACTERS_MAX)).answer


@pytest.mark.parametrize(("line", "words"), [(b"", "sent no request"), (b"[]", "sent no request"), (b"{", "Expecting")])
async def test_a_line_that_is_no_request_is_reported(tmp_path: Path, line: bytes, words: str) -> None:
    serving = Serving(tmp_path, invitation())
    assert list((await exchange(serving, line)).answer) == ["authority"]
    assert words in serving.refused[0]


@pytest.mark.parametrize(
    ("host", "port", "bound"), [("::", 7900, ""), ("::", 0, "::"), ("192.0.2.1", 7900, "192.0.2.1")]
)
async def test_the_authority_listens_everywhere_only_if_it_is_told_to(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, host: str, port: int, bound: str
) -> None:
    async def start(_server: BoundedServer, host: str, _port: int) -> int:
        hosts.append(host)
        return 7900

    hosts: list[str] = []
    monkeypatch.setattr(BoundedServer, "start", start)
    await Serving(tmp_path, None).service.start(Endpoint(host, port))
    assert hosts == [bound]


@pytest.mark.parametrize(
    ("line", "is_replaced"),
    [
        ("mx2 {now} other", True),
        ("mx2 {before} other", False),
        ("mx2 {now} other {own}", False),
        ("mx1 {now} other\nmx3 {now} other", False),
        ("mx2 {now} other\nmx2 {now} {own}", False),
        ("mx2 {now} {own}\nmx2 {now}", False),
        ("mx2 {now} other\nmx2 damaged {own}", True),
    ],
)
def test_the_last_whole_line_with_a_name_says_who_holds_it(tmp_path: Path, line: str, is_replaced: bool) -> None:
    times = {"now": int(NOW.timestamp()), "before": int((NOW - timedelta(seconds=1)).timestamp())}
    (tmp_path / REPLACED_FILE).write_text(line.format(own=MEMBER.node_id, **times))
    member = MEMBER.member(MEMBER.certificate_der, at=NOW)
    assert NodeNames(tmp_path).is_replaced(member) is is_replaced


async def test_an_invitation_admits_exactly_its_number_of_nodes(tmp_path: Path) -> None:
    serving = Serving(tmp_path, invitation(nodes_max=2))
    assert [(await join(serving, name=name)).is_kept for name in ("mx4", "mx5", "mx6")] == [True, True, False]


async def test_an_address_that_cannot_be_used_is_named_with_the_reason(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(BoundedServer, "start", AsyncMock(side_effect=OSError(errno.EACCES, "not allowed")))
    with pytest.raises(AuthorityError, match=r"cannot listen on 127\.0\.0\.1:1: not allowed$"):
        await Serving(tmp_path, None).service.start(Endpoint("127.0.0.1", 1))


async def test_a_member_whose_name_has_passed_to_another_machine_gets_no_new_certificate(tmp_path: Path) -> None:
    serving = Serving(tmp_path, None)
    (tmp_path / REPLACED_FILE).write_text(f"mx2 {int(NOW.timestamp())} other\n")
    assert "has replaced" in (await exchange(serving, {"request": "renew"}, MEMBER.certificate_der)).answer["refused"]
    assert "not known here" in (await exchange(serving, {"request": "other"})).answer["refused"]
    assert serving.signed == []
