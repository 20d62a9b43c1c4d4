"""`smtpmesh reply` reads replies without a node."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from smtp_edge.cli import cli


def test_reply_shows_the_reading_the_phrase_and_the_consequence() -> None:
    result = CliRunner().invoke(cli, ["reply", "454 Daily message quota exceeded", "--at", "dot"])
    assert result.exit_code == 0
    for words in ("account", '"daily message quota"', "goes to another smart host at once", "suspended on all nodes"):
        assert words in result.output


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("554 5.7.1 Rejected as spam", "the message bounces, unless it is at least the third in a row"),
        ("552 5.3.4 Message too big", "goes to another smart host at once; if none takes it, it bounces"),
        ("550 computer says no", "was accepted, unless 3 or more were refused at about the same time"),
        ("550 computer says no", "add this to cluster.toml"),
    ],
)
def test_reply_says_what_a_node_would_do(text: str, words: str) -> None:
    assert words in " ".join(CliRunner().invoke(cli, ["reply", text]).output.split())


@pytest.mark.parametrize(("text", "has_hint"), [("550 5.1.1 no such user", True), ("550 computer says no", False)])
def test_a_reply_that_is_known_only_at_rcpt_gets_a_hint(text: str, has_hint: bool) -> None:
    assert ("--at rcpt" in CliRunner().invoke(cli, ["reply", text]).output) is has_hint


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_each_line_of_the_input_gets_one_object(encoding: str) -> None:
    text = "550 5.1.1 gone \r\n\r\n250 ok\r\n550-5.7.1 it has a 550 5.7.1 virus\r\n554\r\n"
    result = CliRunner().invoke(cli, ["reply", "--json", "--hop", "mx"], input=text.encode(encoding))
    found = [json.loads(line) for line in result.output.splitlines()]
    assert [item["about"] for item in found] == ["recipient", "unknown", "content", "unknown"]
    assert ["error" in item for item in found] == [False, True, False, False]
    assert (found[2]["reply"], result.exit_code) == ("550 5.7.1 it has a virus", 1)


def test_the_entry_that_it_suggests_changes_the_reading(tmp_path: Path) -> None:
    words = ["reply", "550 5.7.0 ref 4711: computer says no", "--json"]
    entry = json.loads(CliRunner().invoke(cli, words).output)["entry"]
    (tmp_path / "node.toml").write_text(f'[node]\nname = "a"\n[[route]]\nname = "r"\nvia = ["mx"]\n{entry}\n')
    found = json.loads(CliRunner().invoke(cli, [*words, "--config", str(tmp_path / "node.toml")]).output)
    assert (found["about"], found["matched"]) == ("account", '"computer says no" of reply[0]')
