"""Submission as cron, PHP and scripts know it."""

from __future__ import annotations

import asyncio
import subprocess
import sys

import pytest

from smtp_edge.cli.mail.sendmail import UsageFault, complete_message, parse_arguments
from tests.unit.smtp_edge.client.servers import Script, smtp_server


@pytest.mark.parametrize(
    ("words", "recipients", "sender", "from_header", "dot_ends"),
    [
        ("-t -i", [], None, True, False),
        ("-ti", [], None, True, False),
        ("-oi -f ann@example.org bob@example.net", ["bob@example.net"], "ann@example.org", False, False),
        ("-FCronDaemon -i -odi -oem -oi -t -f root", [], "root", True, False),
        ("-f <> -- -odd@example.net", ["-odd@example.net"], "", False, True),
        ("-bm -N never -R hdrs -v bob", ["bob"], None, False, True),
    ],
)
def test_the_arguments_of_cron_php_and_scripts(
    words: str, recipients: list[str], sender: str | None, from_header: bool, dot_ends: bool
) -> None:
    found = parse_arguments(words.split())
    assert (found.recipients, found.sender, found.from_header, found.dot_ends) == (
        recipients,
        sender,
        from_header,
        dot_ends,
    )


@pytest.mark.parametrize("words", ["-f", "-bs", "--server"])
def test_what_cannot_work_is_refused(words: str) -> None:
    with pytest.raises(UsageFault):
        parse_arguments([words])


def test_recipients_come_from_the_header_and_bcc_is_removed() -> None:
    given = b"To: Ann <ann@example.org>, bob\nBcc: eve@example.net,\n carl@example.net\nSubject: x\n\nhi\n.\nthere\n"
    content, recipients = complete_message(given, parse_arguments(["-ti"]), "root", "web1.example.org")
    assert recipients == ["ann@example.org", "bob@web1.example.org", "eve@example.net", "carl@example.net"]
    assert b"Bcc" not in content
    assert b"carl" not in content
    assert b"From: root@web1.example.org\r\n" in content
    assert content.endswith(b"Subject: x\r\n\r\nhi\r\n.\r\nthere\r\n")
    content, _ = complete_message(given, parse_arguments(["-t"]), "root", "web1.example.org")
    assert content.endswith(b"\r\n\r\nhi\r\n")


def test_a_text_without_header_is_the_body() -> None:
    content, _ = complete_message(b"backup failed\n", parse_arguments(["ops@example.org"]), "root", "web1.example.org")
    assert content.endswith(b"\r\n\r\nbackup failed\r\n")


@pytest.mark.slow
@pytest.mark.parametrize(("reply", "code"), [("250 2.1.5 Ok", 0), ("550 5.1.1 no", 65), ("451 4.3.0 later", 75)])
async def test_the_command_submits_and_its_exit_code_says_whether_to_try_again(reply: str, code: int) -> None:
    async with smtp_server(Script(rcpt=lambda _line: reply)) as server:
        command = [sys.executable, "-m", "smtp_edge.cli", "sendmail", "--server", f"127.0.0.1:{server.port}", "-i"]
        command += ["-f", "a@b.example", "x@y.example"]
        done = await asyncio.to_thread(
            subprocess.run,
            [*command, "-f", "a@b.example", "x@y.example"],
            input=b"hi\n",
            capture_output=True,
            check=False,
        )
        assert done.returncode == code, done.stderr
        assert server.seen.said("MAIL")[0].startswith("MAIL FROM:<a@b.example>")
        assert len(server.seen.bodies) == (code == 0)
