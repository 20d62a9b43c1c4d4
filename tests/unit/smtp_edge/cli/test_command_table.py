"""How `smtpmesh` finds its commands."""

from __future__ import annotations

import pytest
from click.testing import CliRunner

from smtp_edge.cli import COMMANDS, cli, list_commands


def test_a_command_with_a_module_of_its_name_needs_no_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(COMMANDS["Work on mail"], "sendmail")
    assert list(list_commands("Work on mail"))[-1] == "sendmail"
    assert cli.commands["sendmail"].name == "sendmail"
    assert "  sendmail  " in CliRunner().invoke(cli, ["--help"]).stdout


def test_every_command_is_listed_once_and_under_its_own_name() -> None:
    names = list(cli.commands)
    assert [cli.commands[name].name for name in names] == list(dict.fromkeys(names))
