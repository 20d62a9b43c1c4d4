"""Submission as cron, PHP and scripts know it."""

import asyncio
import errno
import io
import os
import pwd
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.base.smtp.drop_folder import LocalEnvelope, open_dropped
from smtp_edge.cli import cli
from smtp_edge.cli.mail.local_message import Failure, UsageFault, prepare_message
from smtp_edge.cli.mail.local_session import LocalSession
from smtp_edge.cli.mail.sendmail import parse_arguments, run
from smtp_edge.cli.shared.common import SYSTEM_CONFIG, find_config
from smtp_edge.sinks.message.fields import split_header
from tests.unit.smtp_edge.core.send.servers import Script, smtp_server

Call = Callable[[list[str], bytes], tuple[int, list[tuple[LocalEnvelope, bytes]]]]


@pytest.mark.parametrize(
    ("words", "recipients", "sender", "from_header", "dot_ends"),
    [
        ("-t -i", [], None, True, False),
        ("-ti", [], None, True, False),
        ("-oi -f ann@example.org bob@example.net", ["bob@example.net"], "ann@example.org", False, False),
        ("-FCronDaemon -i -odi -oem -oi -t -f root", [], "root", True, False),
        ("-f <> -- -odd@example.net", ["-odd@example.net"], "", False, True),
        ("-vtif ann@example.org", [], "ann@example.org", True, False),
        ("bob -o i -r<ann@example.org>", ["bob"], "ann@example.org", False, False),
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


@pytest.mark.parametrize("words", ["-f", "-bd", "--server", "--sever=x", "-N sometimes", "-R all"])
def test_unsupported_or_incomplete_options_are_refused(words: str) -> None:
    with pytest.raises(UsageFault):
        parse_arguments(words.split())


@pytest.fixture
def call(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Call:
    """Run the command with a drop folder, and return its exit code and the messages that it has left there."""
    monkeypatch.setenv("SMTPMESH_DROP", str(tmp_path))
    monkeypatch.delenv("SMTPMESH_SUBMIT", raising=False)

    def call(words: list[str], given: bytes) -> tuple[int, list[tuple[LocalEnvelope, bytes]]]:
        code, messages = CliRunner().invoke(cli, ["sendmail", *words], input=given).exit_code, []
        for path in tmp_path.iterdir():
            dropped = open_dropped(str(tmp_path), path.name)
            with dropped.file:
                messages.append((dropped.envelope, dropped.file.read()))
            path.unlink()
        return code, messages

    return call


@pytest.mark.parametrize(
    ("comment", "variable", "author"),
    [
        ("Ann Lee,Room 1,,", "", b"Ann Lee <ann>"),
        ("& Lee", "", b"Ann Lee <ann>"),
        ("Ann Lee", "Backup: job", b'"Backup: job" <ann>'),
        (",,,", "", b"ann"),
    ],
)
def test_a_missing_author_gets_the_full_name_of_the_account(
    call: Call, monkeypatch: pytest.MonkeyPatch, comment: str, variable: str, author: bytes
) -> None:
    monkeypatch.setattr(pwd, "getpwuid", lambda _: pwd.struct_passwd(("ann", "x", 1000, 1000, comment, "/", "")))
    monkeypatch.setenv("NAME", variable)
    _, [(_, content)] = call(["bob"], b"Subject: x\n")
    assert content.startswith(b"From: %s\r\n" % author)


def test_recipients_come_from_the_header_and_bcc_is_removed(call: Call) -> None:
    given = b"To: Ann <ann@example.org>, bob\nBcc: eve@example.net,\n carl@example.net\nSubject: x\n\nhi\n.\nthere\n"
    _, [(envelope, content)] = call(["-ti", "-froot@web1.example.org", "-FWeb"], given)
    assert envelope.recipients == ("ann@example.org", "bob", "eve@example.net", "carl@example.net")
    assert b"Bcc" not in content
    assert b"carl" not in content
    assert b"From: Web <root@web1.example.org>\r\n" in content
    assert content.endswith(b"Subject: x\r\n\r\nhi\r\n.\r\nthere\r\n")
    _, [(_, content)] = call(["-t"], given)
    assert content.endswith(b"\r\n\r\nhi\r\n")


@pytest.mark.parametrize(
    ("words", "given", "recipients", "end"),
    [
        (["ops"], b"backup failed", ["ops"], b">\r\n\r\nbackup failed\r\n"),
        (["ops"], b"", ["ops"], b">\r\n\r\n"),
        (["a, b", "Carl <c@x>", "a"], b"To: d\n\n", ["a", "b", "c@x"], b"To: d\r\n\r\n"),
        (["--", "-t"], b"To: d\n\n", ["-t"], b"To: d\r\n\r\n"),
        (["-h", "5", "a"], b"\nTo: d\n", ["a"], b">\r\n\r\nTo: d\r\n"),
        (["a"], b"X: y\nno field\n50%\r100%\n", ["a"], b"X: y\r\n\r\nno field\r\n50%\r\n100%\r\n"),
        (["-t"], b"To: a\r\r\nCc: \r\nX: y\rBcc: eve\r\n\r\n", ["a"], b"X: y Bcc: eve\r\n\r\n"),
        (["-t"], b"From b Mon Jan  1 00:00:00 2024\nTo: a\n\n", ["a"], b">\r\nTo: a\r\n\r\n"),
        (["-t"], b"\xef\xbb\xbfTo: a\nBcc: b\n\n", ["a", "b"], b">\r\nTo: a\r\n\r\n"),
        (["-t", "c"], b"Resent-Bcc: b\nTo: a\n\n", ["c", "b"], b">\r\nTo: a\r\n\r\n"),
        (["-t"], b"To: J\xf6rg <j@x>\n", ["j@x"], b"To: J\xf6rg <j@x>\r\n\r\n"),
    ],
)
def test_input_as_programs_write_it(
    call: Call, words: list[str], given: bytes, recipients: list[str], end: bytes
) -> None:
    code, [(envelope, content)] = call(words, given)
    assert (code, list(envelope.recipients)) == (0, recipients)
    assert content.endswith(end)


@pytest.mark.parametrize(
    ("name", "written"),
    [("Cron", b"Cron"), ('Smith, "A"\nBcc: e', b'"Smith, \\"A\\" Bcc: e"'), ("J\xf6rg", b"=?utf-8?b?SsO2cmc=?=")],
)
def test_the_full_name_stays_a_name(call: Call, name: str, written: bytes) -> None:
    _, [(_, content)] = call(["-F", name, "-f", "a@x", "b"], b"")
    assert content.startswith(b"From: " + written + b" <a@x>\r\nDate: ")


def test_the_environment_does_not_choose_the_sender(call: Call, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LOGNAME", "boss")
    _, [(envelope, _)] = call(["-Nsuccess,failure", "-R", "hdrs", "-V", "a=b", "b"], b"")
    assert envelope == LocalEnvelope(pwd.getpwuid(os.getuid()).pw_name, ("b",), "SUCCESS,FAILURE", "HDRS", "a+3Db")


def test_a_bad_address_does_not_keep_mail_from_the_others(call: Call) -> None:
    code, [(envelope, _)] = call(["a@@x", "b@x"], b"")
    assert (code, envelope.recipients) == (65, ("b@x",))


@pytest.mark.parametrize(
    ("words", "code"), [([], 64), (["-t"], 64), (["-f", "a\x01@x", "b"], 65), (["-bi"], 0), (["-q30m"], 0)]
)
def test_calls_that_send_nothing(call: Call, words: list[str], code: int) -> None:
    assert call(words, b"Subject: x\n") == (code, [])


def test_the_exit_code_holds_if_standard_error_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stderr", None)
    assert run(["-f"]) == os.EX_USAGE


def test_an_interrupt_while_typing_ends_without_a_traceback(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    keyboard = Mock()
    keyboard.buffer.readline.side_effect = [b"Subject: x\n", KeyboardInterrupt]
    monkeypatch.setattr(sys, "stdin", keyboard)
    monkeypatch.setenv("SMTPMESH_DROP", str(tmp_path))
    monkeypatch.delenv("SMTPMESH_SUBMIT", raising=False)
    try:
        code = run(["a"])
    except KeyboardInterrupt:
        pytest.fail("the interrupt was not handled")
    assert code == 1
    assert capsys.readouterr().err == "sendmail: interrupted\n"
    assert list(tmp_path.iterdir()) == []


def test_a_message_that_would_show_its_blind_copies_is_not_sent(call: Call) -> None:
    assert call(["-t"], b"To: a\nbroken\nBcc: b\n\ntext\n") == (65, [])


def test_mailq_finds_the_configuration_although_its_folder_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    def stat(path: Path, **options: bool) -> os.stat_result:
        if path == SYSTEM_CONFIG:
            raise PermissionError(errno.EACCES, "Permission denied")
        return os.stat(path, **options)

    monkeypatch.setattr(Path, "stat", stat)
    assert find_config() == SYSTEM_CONFIG


def test_a_full_disk_is_reported_and_leaves_nothing(call: Call, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_descriptor: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", fail)
    assert call(["a"], b"") == (75, [])


@given(st.lists(st.sampled_from([b"\r", b"\n", b" ", b"To:", b"Bcc: e", b"From ", b"a", b"\xff"]), max_size=15))
def test_any_input_becomes_a_message_without_bcc(pieces: list[bytes]) -> None:
    try:
        content, _ = prepare_message(b"".join(pieces), "root", "", "host")
    except Failure:
        return
    assert content.count(b"\r") == content.count(b"\n") == content.count(b"\r\n")
    header = split_header(content)
    assert content[: header.length].endswith(b"\r\n\r\n")
    assert not any(field.is_named("bcc") for field in header.fields)


def talk(given: bytes) -> tuple[str, list[tuple[LocalEnvelope, bytes]]]:
    """Run `-bs`, and return the codes of the replies and the envelopes with the bodies."""
    replies, messages = io.BytesIO(), []

    def hand_over(envelope: LocalEnvelope, content: bytes) -> None:
        if envelope.sender == "full":
            raise Failure(75, "no space")
        messages.append((envelope, content.partition(b"\r\n\r\n")[2]))

    LocalSession(io.BytesIO(given), replies, "", hand_over).serve()
    return " ".join(line[:3] for line in replies.getvalue().decode().splitlines() if line[3] == " "), messages


@pytest.mark.parametrize("end", [b"\r\n", b"\n"])
def test_smtp_on_standard_input(end: bytes) -> None:
    lines = (
        b"EHLO x|DATA|MAIL FROM:<> SIZE=1|RCPT TO:<>|rcpt to: root|DATA|..a|.|MAIL FROM:<full>|RCPT TO:<a>|DATA|.|QUIT|"
    )
    codes, messages = talk(lines.replace(b"|", end))
    assert codes == "220 250 503 250 501 250 354 250 250 250 354 451 221"
    assert messages == [(LocalEnvelope("", ("root",)), b".a\r\n")]


def test_a_message_cannot_smuggle_commands_or_arrive_in_part() -> None:
    begin = b"MAIL FROM:<a>\r\nRCPT TO:<b>\r\nDATA\r\n"
    assert [body for _, body in talk(begin + b"a\n.\nRSET\r\n.\r\n")[1]] == [b"a\r\n.\r\nRSET\r\n"]
    with pytest.raises(Failure, match="ended within a message"):
        talk(begin + b"half\r\n")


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
