"""Why the session does not use aiosmtpd's command loop and commands, shown on aiosmtpd itself.

The table "Libraries" in docs/architecture.md rests on these tests. If a new release of aiosmtpd makes one fail, that
part of our own code may no longer be needed.
"""

import asyncio
import cProfile
import io
import pstats
from dataclasses import replace

import pytest
from aiosmtpd.proxy_protocol import get_proxy
from aiosmtpd.smtp import SMTP, AuthResult
from structlog.testing import capture_logs

from smtp_edge.core.receive.data.writer import MailDataOptions
from smtp_edge.core.receive.session.proxy_protocol import _ExactReader
from smtp_edge.core.receive.session.session import SmtpSession
from tests.support.parts import session_harness
from tests.waiting import LIMIT_S

MAIL, RCPT, DATA = b"MAIL FROM:<sue@example.net>\r\n", b"RCPT TO:<ann@here.test>\r\n", b"DATA\r\n"


class Handler:
    async def handle_DATA(self, server, session, envelope):
        if b"bug" in envelope.content:
            raise LookupError("secret")
        return "250 OK"


def build_theirs():
    def accept(*_):
        return AuthResult(success=True)

    return SMTP(Handler(), hostname="relay.test", authenticator=accept, auth_require_tls=False)


def build_ours():
    options = replace(session_harness.build_options(0), mail_data=MailDataOptions(1_000_000, 100_000))
    return SmtpSession(
        options, session_harness._Acceptor(0), session_harness._Registry(), loop=asyncio.get_running_loop()
    )


async def talk(build, *segments):
    """Return the last line that a new session writes after EHLO and the segments."""
    transport = session_harness.Transport(tls=False)
    transport.session = build()
    transport.session.connection_made(transport)
    for segment in (b"", b"EHLO client.test\r\n", *segments):
        if segment:
            transport.written.clear()
            transport.session.data_received(segment)
        async with asyncio.timeout(LIMIT_S):
            while not transport.written:  # noqa: ASYNC110
                await asyncio.sleep(0)
    transport.close()
    await asyncio.sleep(0)
    return transport.written.decode().splitlines()[-1]


@pytest.mark.parametrize(
    ("segments", "reply"),
    [
        pytest.param([b"MAIL FROM:<sue@example.net> RET=HDRS\r\n"], "555 ", id="no DSN"),
        pytest.param([MAIL, RCPT, b"BDAT 0 LAST\r\n"], "500 ", id="no BDAT"),
        pytest.param([MAIL, RCPT, DATA, b"a\n.\nb\r\n.\r\n"], "250 ", id="bare LF is accepted"),
        pytest.param([MAIL, RCPT, DATA, b"bug\r\n.\r\n"], "500 Error: (LookupError) secret", id="a bug bounces mail"),
        pytest.param([b"NOOP\r\n"], "250 OK", id="NOOP has no enhanced status"),
        pytest.param([b"EXPN x\r\n"], "502 EXPN", id="EXPN has no enhanced status"),
        pytest.param([b"HELP\r\n"], "250 ", id="HELP is not 211 or 214"),
        pytest.param([b"VRFY @echo\r\n"], "502 Could not VRFY @echo", id="VRFY repeats the client's text"),
        pytest.param([b"AUTH plain AHN1ZQB4\r\n"], "504 ", id="AUTH wants the mechanism in upper case"),
        pytest.param([b"AUTH PLAIN YW5uAHN1ZQB4\r\n"], "235 ", id="PLAIN ignores the authorization identity"),
    ],
)
async def test_aiosmtpd_still_has_its_known_gaps(segments, reply):
    assert (await talk(build_theirs, *segments)).startswith(reply)


async def test_the_proxy_parser_takes_a_protocol_that_does_not_exist():
    source = io.BytesIO(b"PROXY TCPX4 192.0.2.7 198.51.100.1 1 25\r\n")

    async def receive(count):
        return source.read(count)

    assert (await get_proxy(_ExactReader(receive))).valid


async def count_calls(build, lines_count):
    """Count the Python calls of one transaction, as the difference between sessions with one and with two."""
    transaction, counts = [MAIL, RCPT, DATA, b"Subject: x\r\n\r\n" + b"text\r\n" * lines_count + b".\r\n"], []
    for times in (1, 1, 2):  # the first session fills caches
        with capture_logs(), cProfile.Profile(builtins=False) as profile:
            assert (await talk(build, *transaction * times)).startswith("250 ")
        counts.append(pstats.Stats(profile).total_calls)
    return counts[2] - counts[1]


async def test_aiosmtpd_makes_calls_for_each_line_of_mail_data_and_the_session_does_not():
    assert await count_calls(build_theirs, 1050) - await count_calls(build_theirs, 50) > 3000
    assert await count_calls(build_ours, 1050) - await count_calls(build_ours, 50) < 100
