"""`send --list` gives each listed recipient one copy, however the list was edited and however often it is sent."""

import shlex
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from smtp_edge.admin.client.search import Findings
from smtp_edge.cli import cli
from smtp_edge.cli.mail import send_list
from smtp_edge.cli.mail.find_archived import print_archived
from smtp_edge.tools import submit
from smtp_edge.tools.resend_journal import find_journal, open_journal
from smtp_edge.tools.resend_list import build_line
from smtp_edge.tools.resend_routes import ResendRoutes
from tests.support.servers.keeper import Keeper
lazy from smtpmesh.admin.v1 import admin_pb2 as pb

CLEAN = "1.eml -- ann@a.test books@a.test\n2.eml -- bob@a.test\n"
COPIES = [("1", "ann@a.test"), ("1", "books@a.test"), ("2", "bob@a.test")]


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Keeper]:
    """A server, and a current folder with two archived messages and their list."""
    monkeypatch.chdir(tmp_path)
    for name, recipients in {"1": ("ann", "books"), "2": ("bob",)}.items():
        envelope = "".join(f"X-Envelope-To: {to}@a.test\r\n" for to in recipients)
        Path(f"{name}.eml").write_text(f"{envelope}Return-Path: <shop@a.test>\r\nSubject: a\r\n\r\n{name}\r\n")
    Path("lost").write_text(CLEAN)
    with Keeper() as keeper:
        yield keeper


def send(server: Keeper, *words: str) -> Result:
    return CliRunner().invoke(cli, ["send", "--server", f"127.0.0.1:{server.port}", *(words or ("--list", "lost"))])


def list_copies(server: Keeper) -> list[tuple[str, str]]:
    return sorted((kept.body.decode().strip(), to) for kept in server.messages for to in kept.recipients)


@pytest.mark.parametrize(
    "saved",
    [
        CLEAN.encode(),
        CLEAN.replace("\n", " \r\n\r\n").encode("utf-16"),
        CLEAN.replace(" ", ";").encode("utf-8-sig"),
        (CLEAN * 2).encode(),
        b"2.eml -- bob@a.test bob@a.test\n./1.eml -- books@a.test\n1.eml -- books@a.test ann@a.test",
    ],
)
def test_each_recipient_gets_one_copy_from_two_runs(server: Keeper, saved: bytes) -> None:
    Path("lost").write_bytes(saved)
    for _ in range(2):
        result = send(server)
        assert (result.exit_code, result.stdout, list_copies(server)) == (0, "sent 2 of 2 messages\n", COPIES)
    assert {(kept.sender, kept.data[:10]) for kept in server.messages} == {("shop@a.test", b"Subject: a")}


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("1.eml -- bob@a.test", "this message was not for bob@a.test"),
        ("1.eml -- ann@a.test 2.eml -- bob@a.test", "two lines are joined"),
        ("1.eml 2.eml bob@a.test", "two lines are joined"),
        ("1.eml,#NAME?,--,ann@a.test", "'#NAME?' stands before --"),
        ("bob@a.test", "it begins with 'bob@a.test'"),
        ("1.eml", "it names no recipient"),
        ("1.eml -- o'neil@a.test", "a quote is not closed"),
        ("3.eml -- ann@a.test", "3.eml: No such file"),
    ],
)
def test_a_wrong_line_is_named_and_nothing_is_sent(server: Keeper, line: str, said: str) -> None:
    Path("lost").write_text(CLEAN + line)
    result = send(server)
    assert (result.exit_code, server.messages) == (1, [])
    assert f"lost, line 3: {said}" in result.stderr


def test_ctrl_c_completes_the_message_and_the_next_run_sends_the_rest(
    server: Keeper, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(server, "refuse_data", lambda _data: signal.raise_signal(signal.SIGINT) or "")
        result = send(server)
    assert (result.exit_code, result.stdout) == (75, "sent 1 of 2 messages; the same command sends the rest\n")
    assert (send(server).exit_code, list_copies(server)) == (0, COPIES)


@pytest.mark.parametrize(
    ("step", "reply", "code"), [("refuse_mail", "451 later", 75), ("refuse_data", "554 no", 1), ("refuse_mail", "?", 3)]
)
def test_refused_mail_is_sent_by_the_next_run(
    server: Keeper, monkeypatch: pytest.MonkeyPatch, step: str, reply: str, code: int
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(server, step, lambda _given: reply)
        result = send(server)
    assert (result.exit_code, "line 1: " in result.stderr) == (code, True)
    assert (send(server).exit_code, list_copies(server)) == (0, COPIES)


@pytest.mark.parametrize("words", [("--list", "lost"), ("--file", "1.eml", "--envelope")])
def test_the_mail_of_a_login_is_not_sent_without_it(server: Keeper, words: tuple[str, ...]) -> None:
    origin = b"X-smtpmesh-Origin: sender=shop@a.test user=shop\r\n"
    Path("1.eml").write_bytes(Path("1.eml").read_bytes().replace(b"Subject:", origin + b"Subject:"))
    result = send(server, *words)
    assert (result.exit_code, "send it with --user shop" in result.stderr, server.messages) == (1, True, [])


def test_only_the_refused_recipient_of_a_message_is_left(server: Keeper) -> None:
    def refuse_books(_sender: str, recipients: list[str], _content: bytes, _requiretls: bool) -> submit.TestMail:
        codes = [250, *(452 if to == "books@a.test" else 250 for to in recipients), 250]
        return submit.TestMail("", "", [submit.StepReply("", code, "") for code in codes])

    with pytest.raises(SystemExit, match="75"):
        send_list.send_list(Path("lost"), refuse_books, ResendRoutes(None, "", ""))
    assert (send(server).exit_code, list_copies(server)) == (0, [("1", "books@a.test")])


def test_a_message_without_a_final_reply_is_named_and_not_repeated(
    server: Keeper, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(server, "refuse_data", lambda _data: "?")
        assert send(server).exit_code == 3
    result = send(server)
    assert (result.exit_code, list_copies(server)) == (1, [("2", "bob@a.test")])
    assert "line 1 was cut off" in result.stderr
    advised = shlex.split(result.stderr.partition("run: smtpmesh send")[2])
    assert (send(server, *advised).exit_code, list_copies(server)) == (0, COPIES)


def test_a_line_of_the_journal_that_was_cut_short_hides_no_later_one(server: Keeper) -> None:
    Path("lost.sent").write_text('["unknown", "1.e')
    assert (send(server).exit_code, send(server).exit_code, list_copies(server)) == (0, 0, COPIES)


def test_a_list_is_not_sent_by_two_commands_at_once(server: Keeper) -> None:
    with open_journal(find_journal(Path("lost"))):
        assert (send(server).exit_code, server.messages) == (75, [])


def test_progress_is_shown(server: Keeper, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(send_list, "PROGRESS_S", 0)
    assert "1 of 2 messages are done" in send(server).stderr


@pytest.mark.parametrize("words", ["ann@a.test", "--via a", "--wait", "--json", "--from a@a.test", "--file 1.eml"])
def test_options_for_one_message_are_refused(server: Keeper, words: str) -> None:
    assert (send(server, "--list", "lost", *words.split()).exit_code, server.messages) == (2, [])


@pytest.mark.parametrize(
    ("line", "copies"),
    [
        ("2.eml -- bob@a.test", [("2", "bob@a.test")]),
        (str(build_line(Path("2.eml"), ["aide@a.test"], ["bob@a.test"])), [("2", "aide@a.test")]),
        ("2.eml --check=00000000 -- aide@a.test", []),
        ("1.eml -- ann@a.test /2.eml -- bob@a.test", []),
        ("1.eml /2.eml -- bob@a.test", []),
    ],
)
def test_xargs_can_send_a_clean_line_and_no_joined_one(server: Keeper, line: str, copies: list[object]) -> None:
    result = send(server, "--envelope", "--file", *line.split())
    assert (result.exit_code, list_copies(server)) == (0 if copies else 2, copies)


@pytest.mark.parametrize(
    ("is_remembered", "said"),
    [(True, "went to 2 recipients through a mailing list"), (False, "the original message is not in the history")],
)
def test_find_says_why_a_post_is_not_listed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], is_remembered: bool, said: str
) -> None:
    common = {"node_name": "a", "received_at": "2027-01-04T00:00:00Z"}
    outcome = {"status": "delivered", "hop": "host:up", "recipients": ["ann", "bob"]}
    post = pb.MailRecord(origin="a/2", sender="l-bounces", client="expansion of 1", outcomes=[outcome], **common)
    submitted = pb.MailRecord(origin="a/1", sender="sue", **common) if is_remembered else post
    findings = Findings([pb.FoundMessage(first=post, records=[post])], "", [])
    assert not print_archived(findings, [submitted], pb.MailFilter(exits=["up"]), tmp_path, {"a"})
    printed = capsys.readouterr()
    assert (printed.out, said in printed.err) == ("", True)
