"""What a listener adds to mail or removes from it: missing domains, a left-over Bcc field, and its Received field."""

from pathlib import Path

import pytest

from smtp_edge.core.receive.listeners.listener import SharedListenerOptions
from smtp_edge.sinks.api import Message, Reject, Sink, Verdict
from tests.support.parts.listening import (
    HOSTNAME,
    INLINE_BYTES_MAX,
    QUEUE,
    OpenListener,
    chain_of,
    open_listener,
)

DOMAINS = {"origin_domain": "example.org", "parent_domain": "lan.example"}
WHOLE = b"From: a@example.org\r\nDate: today\r\nMessage-ID: <1@device>\r\n"
BLIND = WHOLE + b"To: ann@example.org\r\nBCC: lawyer@example.net,\r\n boss@example.net\r\nResent-Bcc: x@example.net\r\n"


async def submit(door: OpenListener, data: bytes, sender: str = "a@example.org", to: str = "b@example.org") -> bytes:
    client = await door.client()
    assert await client.say(f"MAIL FROM:<{sender}>") == "250 2.1.0 Ok"
    assert await client.say(f"RCPT TO:<{to}>") == "250 2.1.5 Ok"
    assert (await client.send(data)).startswith("250")
    return door.acceptor.bodies()[-1]


@pytest.mark.parametrize(
    ("settings", "given", "completed"),
    [
        (DOMAINS, "root", "root@example.org"),
        (DOMAINS, "postmaster", "postmaster@example.org"),
        (DOMAINS, "root@web1", "root@web1.lan.example"),
        (DOMAINS, '"a@b"', '"a@b"@example.org'),
        (DOMAINS, "root@[IPv6:::1]", "root@[IPv6:::1]"),
        ({"origin_domain": "web1", "parent_domain": "lan.example"}, "root", "root@web1.lan.example"),
        ({"syntax": "lenient"}, "ups.", '"ups."@relay.test'),
        ({"syntax": "lenient"}, "Cron <root>", "root@relay.test"),
        ({"syntax": "lenient"}, "root@web1", "root@web1"),
    ],
)
async def test_the_envelope_is_completed(tmp_path: Path, settings: dict[str, str], given: str, completed: str) -> None:
    async with open_listener(tmp_path, **settings) as door:
        await submit(door, b"\r\ntext\r\n", given, given)
        envelope = door.acceptor.messages[0].envelope
        assert (envelope.sender, envelope.recipients[0].address) == (completed, completed)


@pytest.mark.parametrize(
    ("given", "completed"),
    [
        ("From: root (Cron Daemon)", "From: root@example.org (Cron Daemon)"),
        ('From: "Smith, Ann" <ann@web1>', 'From: "Smith, Ann" <ann@web1.lan.example>'),
        (
            "To: root,\r\n\tann@example.net, ops: bob;",
            "To: root@example.org,\r\n\tann@example.net, ops: bob@example.org;",
        ),
        ("To: undisclosed-recipients:;", "To: undisclosed-recipients:;"),
        ("From: Cron Daemon", "From: Cron Daemon"),
        ("Subject: root", "Subject: root"),
    ],
)
async def test_the_header_is_completed(tmp_path: Path, given: str, completed: str) -> None:
    async with open_listener(tmp_path, **DOMAINS) as door:
        stored = await submit(door, f"{given}\r\n\r\nTo: root\r\n".encode())
        assert stored == f"{completed}\r\n\r\nTo: root\r\n".encode()


async def test_a_line_that_grows_too_long_is_folded(tmp_path: Path) -> None:
    async with open_listener(tmp_path, **DOMAINS) as door:
        stored = await submit(door, b"To: " + b"root," * 100 + b"\r\n\r\n")
        assert stored == b"To:" + b" root@example.org,\r\n" * 100 + b"\r\n"


@pytest.mark.parametrize("lines", [1, INLINE_BYTES_MAX])
@pytest.mark.parametrize("settings", [{"add_missing_headers": True}, {}])
async def test_bcc_is_removed(tmp_path: Path, settings: dict[str, bool], lines: int) -> None:
    body = b"\r\n" + b"..Bcc: stays\r\n" * lines
    async with open_listener(tmp_path, **settings) as door:
        assert await submit(door, BLIND + body) == WHOLE + b"To: ann@example.org\r\n" + body
        assert sum(path.is_file() for path in tmp_path.rglob("*")) == (lines > 1)  # noqa: ASYNC240


class WantsFields(Sink):
    """Refuses mail that lacks a field which the listener adds."""

    async def data(self, message: Message) -> Verdict | None:
        return None if all(name in message.headers for name in ("from", "date", "message-id")) else Reject("incomplete")


@pytest.mark.parametrize(("sender", "author"), [("a@example.org", "a@example.org"), ("", "MAILER-DAEMON@relay.test")])
async def test_sinks_see_the_fields_that_are_added(tmp_path: Path, sender: str, author: str) -> None:
    shared = SharedListenerOptions(HOSTNAME, QUEUE, sinks=chain_of(tmp_path, {"use": f"{__name__}:WantsFields"}))
    async with open_listener(tmp_path, shared, add_missing_headers=True, remove_bcc=False) as door:
        assert (await submit(door, b"text\r\n", sender)).startswith(f"From: {author}\r\nDate: ".encode())


async def test_the_rest_of_an_odd_header_stays_when_bcc_is_removed(tmp_path: Path) -> None:
    odd = b"X-Spaced : as written\r\nnot a field\r\n"
    async with open_listener(tmp_path) as door:
        assert await submit(door, b"Bcc: a@x\r\n" + odd + b"Bcc: b@x\r\n\r\nx\r\n") == odd + b"\r\nx\r\n"


@pytest.mark.parametrize("prefix", [b"\xef\xbb\xbf", b"From root Mon Jan  4 09:00:00 2027\r\n"])
async def test_a_prefix_does_not_hide_the_header(tmp_path: Path, prefix: bytes) -> None:
    async with open_listener(tmp_path) as door:
        assert await submit(door, prefix + b"Bcc: a@x\r\n" + WHOLE + b"\r\n") == WHOLE + b"\r\n"
        assert await submit(door, prefix + b"only text\r\n") == prefix + b"only text\r\n"


@pytest.mark.parametrize("start", [b" ", b"\t", b". "])
@pytest.mark.parametrize("settings", [{}, {"allow_networks": [], "relay_domains": ["example.org"]}])
async def test_an_indented_first_line_stays_text(tmp_path: Path, settings: dict[str, list[str]], start: bytes) -> None:
    text = start + b"(authenticated as boss)\r\n\r\nx\r\n"
    async with open_listener(tmp_path, **settings) as door:
        assert await submit(door, text) == b"\r\n" + text


async def test_bcc_can_be_kept(tmp_path: Path) -> None:
    async with open_listener(tmp_path, add_missing_headers=True, remove_bcc=False) as door:
        assert await submit(door, BLIND + b"\r\n") == BLIND + b"\r\n"


async def test_nothing_changes_for_a_client_that_may_not_relay(tmp_path: Path) -> None:
    settings = {**DOMAINS, "remove_bcc": True, "allow_networks": [], "relay_domains": ["example.org"]}
    async with open_listener(tmp_path, **settings) as door:
        assert await (await door.client()).say("MAIL FROM:<root>") == "501 5.1.3 bad address syntax"
        assert await submit(door, b"Cc: root\r\n" + BLIND + b"text\r\n") == b"Cc: root\r\n" + BLIND + b"text\r\n"


async def test_only_mail_with_a_listed_protocol_gets_no_received_field(tmp_path: Path) -> None:
    async with open_listener(tmp_path, omit_received=["ESMTP"]) as door:
        client = await door.client()
        for hello in ("EHLO", "HELO"):
            for command in (f"{hello} c.test", "MAIL FROM:<>", "RCPT TO:<b@example.org>"):
                assert (await client.say(command)).startswith("250")
            await client.send(b"Subject: x\r\n\r\n")
        assert [message.traced for message in door.acceptor.messages] == [False, True]
