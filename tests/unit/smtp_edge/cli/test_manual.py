"""The page on operations names commands, options and metrics that there are."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import click
import pytest

from smtp_edge.admin.metrics.families import build_families
from smtp_edge.cli import cli
from tests.unit.smtp_edge.admin.test_metrics import SAMPLE

PAGE = (Path(__file__).resolve().parents[4] / "docs" / "operations.md").read_text("utf-8")
COMMANDS = sorted(set(re.findall(r"`(smtpmesh [^`]+)`", PAGE)))
SUFFIXES = {"counter": "_total", "info": "_info"}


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


def test_the_table_of_metrics_is_complete_and_says_what_the_help_texts_say() -> None:
    shown = dict(re.findall(r"^\| `(smtpmesh_\w+)` \|[^|]*\| (.*) \|$", PAGE, re.MULTILINE))
    families = build_families(SAMPLE)
    assert shown == {item.name + SUFFIXES.get(item.type, ""): item.documentation.rstrip(".") for item in families}
