"""The manual has every built-in sink, each with its settings and their defaults, and bindings that parse."""

import importlib
import inspect
import re
import shlex
import tomllib
from pathlib import Path

import click
import pytest

from smtp_edge.cli import cli
from smtp_edge.config.files.named_files import list_named_files
from smtp_edge.config.settings import SinkSettings
from smtp_edge.config.values.section import parse_section
from smtp_edge.sinks.engine.loading import BUILT_IN
from tests.unit.smtp_edge.features.builtin_sinks.page import PAGE, PATH, SECTIONS

REFERENCE = (PATH.parent / "reference-sinks.md").read_text("utf-8")
FOR_TESTS = {"now", "chance"}
"""Arguments that no configuration sets."""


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
    """Return each setting of a sink with what the reference says about its default."""
    (entries,) = re.findall(rf"^## {name}\n.*?\n\n(- .*?)(?:\n\n|\Z)", REFERENCE, re.DOTALL | re.MULTILINE)
    return dict(re.findall(r"^- `(\w+)` \([^;]*;\s+(required|optional|default\s+`[^`]*`)\)", entries, re.MULTILINE))


def read_default(words: str) -> object:
    if words == "required":
        return inspect.Parameter.empty
    if words == "optional":
        return None
    return tomllib.loads(f"default = {words.split('`')[1]}")["default"]


@pytest.mark.parametrize("name", BUILT_IN)
def test_the_tables_of_a_sink_are_found_beside_the_configuration(name: str) -> None:
    tables = {key: [f"hash:{key}"] for key in settings_of(name) if key.endswith("tables")}
    if name in ("applier", "replicate"):  # their tables are those of a database
        tables = {}
    files = list_named_files({"sink": [{"use": name, "with": tables}]}, Path("/etc/smtpmesh"))
    assert [file.name for file in files] == list(tables)


def test_every_sink_has_a_section() -> None:
    assert sorted(SECTIONS) == list(BUILT_IN)
    assert set(re.findall(r"\]\((?:checks\.md)?#(\w+)\)", PAGE)) == set(BUILT_IN)


@pytest.mark.parametrize("name", BUILT_IN)
def test_every_setting_is_there_with_its_default(name: str) -> None:
    settings, rows = settings_of(name), rows_of(name)
    assert set(rows) == set(settings)
    for key, parameter in settings.items():
        default = list(parameter.default) if isinstance(parameter.default, tuple) else parameter.default
        assert read_default(rows[key]) == default, key


@pytest.mark.parametrize("name", BUILT_IN)
def test_the_example_is_a_binding_with_known_settings(name: str) -> None:
    examples = re.findall(r"```toml\n(.*?)```", SECTIONS[name], re.DOTALL)
    assert examples
    for example in examples:
        (section,) = tomllib.loads(example)["sink"]
        parse_section(SinkSettings, section)
        assert section["use"] == name
        assert set(section["with"]) <= set(settings_of(name))
