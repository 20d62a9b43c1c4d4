"""Each input of a command has a limit, and a wrong file gets a short refusal."""

import io
import re
from pathlib import Path

import pytest
from click.testing import CliRunner

from smtp_edge.cli import cli
from smtp_edge.cli.mail.local_message import Failure, prepare_message
from smtp_edge.cli.mail.local_session import LocalSession
from smtp_edge.cli.mail.suppression_files import parse_file
from smtp_edge.sinks.api import MatchList, Tables
from smtp_edge.tools.resend_list import LineError, parse_line
from tests.long_form import FULL
from tests.support.processes.forked import run_command
from tests.support.processes.named_inputs import list_inputs, prepare_folder

HUGE_BYTES = 600 << 20
REFUSAL = re.compile(r"is larger than|is longer than|of at most \d+ MiB|too long|is no file of")


@pytest.mark.slow
def test_each_option_and_key_refuses_a_huge_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = tmp_path / "node"
    assert run_command("init", folder, "--smart-host", "localhost:9").returncode == 0
    prepare_folder(folder)
    monkeypatch.chdir(folder)
    monkeypatch.setenv("SMTPMESH_DROP", str(folder / "drop"))
    huge = tmp_path / "huge"
    with huge.open("wb") as file:
        file.truncate(HUGE_BYTES)  # this takes no room on the disk
    huge.chmod(0o600)
    others = {}
    for item in list_inputs(folder, huge):
        if item.name.endswith("--config") and not (FULL or item.words[0] in ("run", "status", "postqueue")):
            continue  # the commands share a few ways of reading their configuration
        (folder / "changed.toml").write_text(item.config)
        if item.is_input:
            with huge.open("rb") as file:
                output = CliRunner().invoke(cli, item.words, input=file, catch_exceptions=False).output
        else:
            output = run_command(*item.words, folder=folder).stderr
        if "Traceback" in output or not REFUSAL.search(output):
            others[item.name] = output[-200:]
    assert not others


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("QUJD" * 10_000, "it begins with 'QUJD"),
        ("QUJD" * 1000, "it begins with 'QUJD"),
        ("a.eml " + "QUJD" * 250_000, "it is longer than 1000000 characters"),
    ],
    ids=len,
)
def test_a_long_line_of_a_list_of_messages_is_quoted_in_part(text: str, reason: str) -> None:
    with pytest.raises(LineError, match=reason) as caught:
        parse_line(text)
    assert len(str(caught.value)) < 200


def test_a_list_of_messages_may_have_long_lines() -> None:
    assert len(parse_line("a.eml -- " + "ann@example.org " * 1000).recipients) == 1000
    assert parse_line("# " + "a" * 10_000) is None


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("a title\n" * 1001 + "ann@example.org", "the first 1001 lines have no address"),
        ("a" * 100_001, "a line is longer than 100000 characters"),
        ("\n" * 2_000_001, "more than 2000000 lines"),
    ],
    ids=len,
)
def test_a_wrong_file_of_addresses_is_not_read_to_its_end(text: str, reason: str) -> None:
    with pytest.raises(ValueError, match=reason):
        parse_file(text)


def test_reply_stops_after_many_wrong_lines_in_a_row() -> None:
    result = CliRunner().invoke(cli, ["reply"], input="wrong\n" * 99 + "550 no\n" + "wrong\n" * 1000)
    assert result.exit_code == 1
    assert result.stderr.count("not 'wrong'") == 199
    assert "100 lines in a row are no refusals" in result.stderr


def test_sendmail_refuses_a_huge_header_and_takes_a_huge_body() -> None:
    lines = (b"X-Field: " + b"a" * 900 + b"\n") * 2400
    with pytest.raises(Failure, match="the header is too large"):
        prepare_message(lines + b"\nhello\n", "ann@example.org", "", "mx1")
    assert len(prepare_message(b"Subject: a\n\n" + lines, "ann@example.org", "", "mx1")[0]) > len(lines)


def test_a_local_session_ends_if_its_input_is_not_smtp() -> None:
    replies = io.BytesIO()
    with pytest.raises(Failure, match="not SMTP"):
        LocalSession(io.BytesIO(b"hello\n" * 1000), replies, "", print).serve()
    assert replies.getvalue().count(b"500 ") == 100


def test_a_mistake_in_a_table_quotes_little(tmp_path: Path) -> None:
    (tmp_path / "wrong").write_text("QUJD" * 10_000)
    with pytest.raises(ValueError, match=r"line 1: 'QUJD\w+\.\.\.\w+' is not a network") as caught:
        MatchList([f"{tmp_path}/wrong"], "networks")
    assert len(str(caught.value)) < 500


def test_a_table_with_very_many_wrong_lines_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("smtp_edge.base.tables.text.SKIPPED_MAX", 2)
    (tmp_path / "wrong").write_text("a OK\nb\nc\nd\n")
    with pytest.raises(ValueError, match="more than 2 lines are wrong; the first is line 2"):
        Tables(f"hash:{tmp_path}/wrong")


def test_a_huge_rule_is_refused(tmp_path: Path) -> None:
    (tmp_path / "wrong").write_text(f"/{'a' * 250_000}/ OK\n")
    with pytest.raises(ValueError, match="line 1: the rule is longer than 250000 characters"):
        Tables(f"pcre:{tmp_path}/wrong")
