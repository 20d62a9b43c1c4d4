"""Logins and greetings through `Handshake`, and the habits of aiosmtplib that are the reasons for that subclass."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import aiosmtplib
import pytest

from smtp_edge.core.send.connection.handshake import Handshake, HandshakeRefused
from tests.unit.smtp_edge.core.send.servers import Script, smtp_server

USER, PASSWORD = "c3Vl", "c2VjcmV0"
"""`sue` and `secret` in base64."""
WELCOME, REFUSED = "235 2.7.0 welcome", "535 5.7.8 no"


@asynccontextmanager
async def session(*replies: str, kind: type = Handshake) -> AsyncIterator[tuple[Handshake, list[str]]]:
    """Connect to a server that gives these replies in order. Yield the client and the lines that the server got."""
    heard: list[str] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"220 sink.test\r\n")
        for reply in replies:
            heard.append((await reader.readline()).decode().rstrip("\r\n"))
            writer.write(f"{reply}\r\n".encode())
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        client = kind(hostname="127.0.0.1", port=port, local_hostname="relay.test", start_tls=False)
        await (client.open() if kind is Handshake else client.connect())
        try:
            yield client, heard
        finally:
            client.close()


def offer(*lines: str) -> str:
    return "".join(f"250-{line}\r\n" for line in ("sink.test", *lines)) + "250 HELP"


@pytest.mark.parametrize(
    ("offered", "replies", "said"),
    [
        (["AUTH LOGIN"], ["334 VXNlcm5hbWU6", "334 UGFzc3dvcmQ6"], ["AUTH LOGIN", USER, PASSWORD]),
        (["AUTH=PLAIN"], [], ["AUTH PLAIN AHN1ZQBzZWNyZXQ="]),
        (["AUTH=LOGIN PLAIN"], [], ["AUTH PLAIN AHN1ZQBzZWNyZXQ="]),
        (["AUTH PLAIN", "AUTH=LOGIN"], [], ["AUTH PLAIN AHN1ZQBzZWNyZXQ="]),
        (["AUTH=LOGIN", "AUTH PLAIN"], [], ["AUTH PLAIN AHN1ZQBzZWNyZXQ="]),
    ],
)
async def test_a_password_goes_by_the_best_mechanism_of_all_auth_lines(offered, replies, said) -> None:
    async with session(offer(*offered), *replies, WELCOME) as (client, heard):
        await client.say_hello("relay.test", lmtp=False)
        await client.log_in("sue", "secret")
        assert heard[1:] == said


@pytest.mark.parametrize("mechanism", ["XOAUTH2", "OAUTHBEARER"])
@pytest.mark.parametrize("lmtp", [False, True])
async def test_a_token_mechanism_that_only_the_first_auth_line_names_is_used(mechanism: str, lmtp: bool) -> None:
    async with session(offer(f"AUTH LOGIN {mechanism}", "AUTH=LOGIN"), WELCOME) as (client, heard):
        await client.say_hello("relay.test", lmtp=lmtp)
        await client.log_in_by_token("sue", "token", ("sink.test", 587))
        assert heard[1].startswith(f"AUTH {mechanism} ")


async def test_cram_md5_gives_the_answer_of_rfc_2195() -> None:
    challenge = "334 PDE4OTYuNjk3MTcwOTUyQHBvc3RvZmZpY2UucmVzdG9uLm1jaS5uZXQ+"
    async with session(offer("AUTH CRAM-MD5"), challenge, WELCOME) as (client, heard):
        await client.say_hello("relay.test", lmtp=False)
        await client.log_in("tim", "tanstaaftanstaaf")
        assert heard[1:] == ["AUTH CRAM-MD5", "dGltIGI5MTNhNjAyYzdlZGE3YTQ5NWI0ZTZlNzMzNGQzODkw"]


async def test_a_challenge_that_is_not_base64_is_not_taken_for_a_wrong_password() -> None:
    async with session(offer("AUTH CRAM-MD5"), "334 x", "501 5.7.0 cancelled") as (client, heard):
        await client.say_hello("relay.test", lmtp=False)
        with pytest.raises(HandshakeRefused) as raised:
            await client.log_in("sue", "secret")
        assert raised.value.own
        assert heard[-1] == "*"


async def test_mechanisms_of_an_earlier_ehlo_are_forgotten_after_helo() -> None:
    async with session(offer("AUTH PLAIN"), "500 what", "250 hello") as (client, _):
        await client.say_hello("relay.test", lmtp=False)
        assert await client.say_hello("relay.test", lmtp=False) == {}
        with pytest.raises(HandshakeRefused, match="no mechanism"):
            await client.log_in("sue", "secret")


async def test_a_refused_password_is_tried_once_where_the_library_tries_each_mechanism() -> None:
    replies = (offer("AUTH CRAM-MD5 PLAIN LOGIN"), REFUSED, REFUSED, REFUSED)
    async with session(*replies, kind=aiosmtplib.SMTP) as (library, heard):
        with suppress(aiosmtplib.SMTPAuthenticationError):
            await library.login("sue", "secret")
        assert heard[1:] == ["AUTH CRAM-MD5", "AUTH PLAIN AHN1ZQBzZWNyZXQ=", f"AUTH LOGIN {USER}"]
    async with session(*replies[:2]) as (client, heard):
        await client.say_hello("relay.test", lmtp=False)
        with pytest.raises(HandshakeRefused, match=f"AUTH: {REFUSED}"):
            await client.log_in("sue", "secret")


@pytest.mark.parametrize(
    "refusal",
    [
        "504 5.7.4 Unrecognized authentication type",
        "534 5.7.9 Authentication mechanism is too weak",
        "535 5.7.8 Error: authentication failed: Invalid authentication mechanism",
    ],
)
async def test_the_next_mechanism_follows_one_that_is_refused_as_unsupported(refusal: str) -> None:
    async with session(offer("AUTH PLAIN LOGIN"), refusal, "334 VXNlcg==", "334 UGFzcw==", WELCOME) as (client, heard):
        await client.say_hello("relay.test", lmtp=False)
        await client.log_in("sue", "secret")
        assert heard[2:] == ["AUTH LOGIN", USER, PASSWORD]
    async with session(offer("AUTH XOAUTH2 OAUTHBEARER"), refusal, WELCOME) as (client, heard):
        await client.say_hello("relay.test", lmtp=False)
        await client.log_in_by_token("sue", "token", ("sink.test", 587))
        assert heard[2].startswith("AUTH OAUTHBEARER ")


async def test_the_operator_chooses_the_mechanisms() -> None:
    async with session(offer("AUTH PLAIN LOGIN"), "504 5.7.4 no") as (client, heard):
        await client.say_hello("relay.test", lmtp=False)
        with pytest.raises(HandshakeRefused, match=r"may use \(CRAM-MD5\); it offers PLAIN LOGIN"):
            await client.log_in("sue", "secret", ["CRAM-MD5"])
        with pytest.raises(HandshakeRefused, match=r"504 5\.7\.4 no"):
            await client.log_in("sue", "secret", ["LOGIN"])
        assert heard[1:] == ["AUTH LOGIN"]


async def test_a_deferred_ehlo_is_a_refusal_where_the_library_goes_on_with_helo() -> None:
    async with session("451 4.3.0 later", "250 hello", "250 ok", kind=aiosmtplib.SMTP) as (library, heard):
        await library.noop()
        assert heard[1] == "HELO relay.test"
    async with session("451 4.3.0 later") as (client, _):
        with pytest.raises(HandshakeRefused, match="EHLO: 451"):
            await client.say_hello("relay.test", lmtp=False)


async def test_the_library_cannot_read_the_replies_of_a_pipelined_group() -> None:
    async with smtp_server(Script(mail="250 one\r\n250 two")) as server:
        library = aiosmtplib.SMTP(hostname="127.0.0.1", port=server.port, local_hostname="relay.test", start_tls=False)
        await library.connect()
        await library.mail("sue@example.net")
        with pytest.raises(aiosmtplib.SMTPTimeoutError):
            await library.protocol.read_response(timeout=0.05)
        library.close()
