"""docs/builtin-sinks.md has every built-in sink, each with its settings and their defaults, and bindings that parse."""

from __future__ import annotations

import importlib
import inspect
import re
import shlex
import tomllib
from pathlib import Path

import click
import pytest

import smtp_edge
from smtp_edge.cli import cli
from smtp_edge.config.settings import SinkSettings
from smtp_edge.config.values.section import parse_section
from smtp_edge.sinks.engine.bindings import BUILT_IN

PATH = Path(smtp_edge.__file__).parents[1] / "docs" / "builtin-sinks.md"
PAGE = PATH.read_text("utf-8")
CHECKS = (PATH.parent / "checks.md").read_text("utf-8")
SECTIONS = dict(re.findall(r"^## (\w+)\n(.*?)(?=^## |\Z)", PAGE + CHECKS, re.DOTALL | re.MULTILINE))
FOR_TESTS = {"now", "chance"}
"""Arguments that no configuration sets."""
SAID_IN_WORDS = {("authres", "authserv_id"), ("authres", "dns_servers"), ("disclaimer", "html")}
SAID_ELSEWHERE = {("replicate", "statement_timeout_s"), ("replicate", "password_file")}


COMMANDS = re.findall(r"`smtpmesh ([^`]+)`", PAGE + (PATH.parent / "sinks.md").read_text("utf-8"))


@pytest.mark.parametrize("line", dict.fromkeys(COMMANDS))
def test_each_command_exists_with_its_options(line: str) -> None:
    command: click.Command = cli
    words = shlex.split(line)
    while isinstance(command, click.Group) and words and words[0] in command.commands:
        command = command.commands[words.pop(0)]
    assert not isinstance(command, click.Group) or not words or words[0].startswith("-"), words
    options = {option for parameter in command.params for option in parameter.opts}
    assert {word for word in words if word.startswith("--")} <= options


def settings_of(name: str) -> dict[str, inspect.Parameter]:
    module, _, found = BUILT_IN[name].partition(":")
    parameters = inspect.signature(getattr(importlib.import_module(module), found)).parameters
    return {key: value for key, value in parameters.items() if key not in FOR_TESTS}


def rows_of(name: str) -> dict[str, str]:
    """Setting -> default, of the first table of settings."""
    table = SECTIONS[name].partition("| setting | default | |\n")[2].partition("\n\n")[0]
    cells = [line.split("|")[1:3] for line in table.splitlines()[1:]]
    return {setting: default.strip() for names, default in cells for setting in re.findall(r"`(\w+)`", names)}


def test_every_sink_has_a_section() -> None:
    assert sorted(SECTIONS) == list(BUILT_IN)
    assert set(re.findall(r"\]\((?:checks\.md)?#(\w+)\)", PAGE)) == set(BUILT_IN)


@pytest.mark.parametrize("name", BUILT_IN)
def test_every_setting_is_there_with_its_default(name: str) -> None:
    settings, rows = settings_of(name), rows_of(name)
    assert set(rows) == set(settings)
    for key, parameter in settings.items():
        if (name, key) in SAID_IN_WORDS | SAID_ELSEWHERE:
            continue
        shown = tomllib.loads(f"default = {rows[key].strip('`')}")["default"] if rows[key] else inspect.Parameter.empty
        default = list(parameter.default) if isinstance(parameter.default, tuple) else parameter.default
        assert shown == default, key


@pytest.mark.parametrize("name", BUILT_IN)
def test_the_example_is_a_binding_with_known_settings(name: str) -> None:
    examples = re.findall(r"```toml\n(.*?)```", SECTIONS[name], re.DOTALL)
    assert examples
    for example in examples:
        (section,) = tomllib.loads(example)["sink"]
        parse_section(SinkSettings, section)
        assert section["use"] == name
        assert set(section["with"]) <= set(settings_of(name))
