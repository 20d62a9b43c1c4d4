"""The page on operations names commands and options that exist."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import click
import pytest

from smtp_edge.cli import cli

PAGE = (Path(__file__).resolve().parents[4] / "docs" / "operations.md").read_text("utf-8")
COMMANDS = sorted(set(re.findall(r"`(smtpmesh [^`]+)`", PAGE)))


@pytest.mark.parametrize("line", COMMANDS)
def test_every_command_and_its_options_exist(line: str) -> None:
    command: click.Command = cli
    for word in shlex.split(line)[1:]:
        if isinstance(command, click.Group) and word in command.commands:
            command = command.commands[word]
        elif word.startswith("--"):
            options = {name for parameter in command.params for name in parameter.opts} | {"--help"}
            assert word in options, f"{command.name} has no option {word}"
        else:
            assert command is not cli or word == "COMMAND", f"there is no command {word}"
