"""Every block of code in the manual is parsed, as far as possible by the program that a reader would give it to.

A block with the language `text` shows output or a picture. Tests near the code also run many of the examples,
and tests/e2e/manual/test_company.py gives Dovecot its block.
"""

import ast
import configparser
import importlib
import inspect
import json
import re
import shlex
import shutil
import subprocess
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path

import click
import pytest

from smtp_edge.cli import cli
from smtp_edge.config.files.environment import expand_environment
from smtp_edge.config.load import load_configuration
from smtp_edge.config.settings import Settings
from smtp_edge.config.values.section import SectionError, parse_section
from smtp_edge.sinks.engine.loading import BUILT_IN
from smtp_edge.tools.sandbox.http_calls import METHODS
from tests.repository.manifests import HELM, render
from tests.repository.monitoring_files import PROMTOOL
from tests.repository.pages import BLOCKS, CLAMD_CONF, FENCE, PAGES, Block

PROMPT = re.compile(r"(?m)^\w*[$#] (.*)")
VARIABLES = {"POD_NAME": "smtpmesh-0"}
FILES: dict[str, tuple[str, Callable[[Path], dict[str, object]]]] = {
    "# a Postfix map": ("recipients", lambda file: {"path": str(file)}),
    "# a name, in each": ("aliases", lambda file: {"path": str(file), "domains": ["example.org"]}),
    "# the same name in another domain": ("rewrite", lambda file: {"path": str(file)}),
    "/^Subject:": ("header_checks", lambda file: {"tables": [f"regexp:{file}"]}),
}
"""Files of sinks, whose blocks have no language: some text of each, the sink that reads it, and the sink's settings."""
UNCHECKED = ("New-ServicePrincipal", "Add-RecipientPermission")
"""The first words of the blocks that only Microsoft 365 can judge."""


def load_sink(name: str) -> type:
    module, _, kind = BUILT_IN[name].partition(":")
    return getattr(importlib.import_module(module), kind)


def list_calls(script: str) -> Iterator[list[str]]:
    """Yield the arguments of each call of smtpmesh in a script, also of one that ssh is to make."""
    for line in re.findall(r"(?:'[^']*'|[^\n])+", script.replace("\\\n", " ")):
        lexer = shlex.shlex(re.sub(r" \d>", " >", line), posix=True, punctuation_chars=True)
        lexer.whitespace_split = True
        for command in "\0".join(word if word.strip("|&;()<>") else "\1" for word in lexer).split("\1"):
            words = command.strip("\0").split("\0")
            if words[0] in {"ssh", "systemd-run"}:
                yield from list_calls(words[-1])
                words = words[words.index("smtpmesh") :] if "smtpmesh" in words else [""]
            if Path(words[0]).name == "smtpmesh":
                yield words[1:]


def check_call(command: click.Command, words: list[str]) -> None:
    """Parse arguments without running the command or opening its files. Raises UsageError."""
    context = click.Context(command)
    values, rest, _ = command.make_parser(context).parse_args(words)
    for parameter in command.params:
        value = values.get(parameter.name or "")
        if not isinstance(value, str | list | tuple):
            if parameter.required:
                raise click.MissingParameter(ctx=context, param=parameter)
        elif not isinstance(parameter.type, click.Path | click.File):
            parameter.type_cast_value(context, value)
    if rest and isinstance(command, click.Group) and rest[0] in command.commands:
        check_call(command.commands[rest[0]], rest[1:])
    elif rest:
        raise click.UsageError(f"unexpected: {rest}")


def check_shell(text: str, _folder: Path) -> None:
    subprocess.run(["sh", "-n"], input=text, text=True, check=True)
    for words in list_calls(text):
        check_call(cli, words)


def check_console(text: str, folder: Path) -> None:
    commands = PROMPT.findall(text.replace("\\\n", " "))
    assert commands, "no line has a prompt"
    check_shell("\n".join(commands), folder)


def check_toml(text: str, folder: Path) -> None:
    """Parse the sections of a `node.toml`. If it is complete, also check that they fit together."""
    table = tomllib.loads(text)
    if "project" in table:  # a sink's pyproject.toml
        return
    if "include" in table:
        (shared,) = [block for block in BLOCKS if block.text.startswith("# cluster.toml\n")]
        (folder / "cluster.toml").write_text(shared.text, "utf-8")
        (folder / "node.toml").write_text(text, "utf-8")
        assert load_configuration(folder / "node.toml", files=False)[1] == []
        return
    if not any(isinstance(value, dict | list) for value in table.values()):  # only some keys of a smart host
        table = {"smart_host": [{"name": "some", **table}]}
    assert expand_environment(table, VARIABLES) == []
    parse_section(Settings, {"node": {"name": "mx1"}, **table})
    if {"node", "route"} <= table.keys():
        (folder / "node.toml").write_text(text, "utf-8")
        load_configuration(folder / "node.toml", files=False)
    for sink in table.get("sink", []):
        if sink["use"] in BUILT_IN:
            inspect.signature(load_sink(sink["use"])).bind(**sink.get("with", {}))


def check_file(text: str, folder: Path) -> None:
    readers = [reader for words, reader in FILES.items() if words in text]
    assert readers, "give the block a language, which is `text` for output, or add it to FILES"
    (folder / "file").write_text(text, "utf-8")
    name, build_settings = readers[0]
    load_sink(name)(**build_settings(folder / "file"))


def check_prometheus(text: str, folder: Path) -> None:
    if PROMTOOL is None:
        pytest.skip("needs promtool (Debian's prometheus)")
    (folder / "prometheus.yml").write_text(text, "utf-8")
    subprocess.run([PROMTOOL, "check", "config", "--syntax-only", folder / "prometheus.yml"], check=True)


def check_yaml(text: str, folder: Path) -> None:
    if "scrape_configs" in text:
        check_prometheus(text, folder)
    elif shutil.which(HELM) is None:
        pytest.skip("needs helm (conda-forge's kubernetes-helm)")
    else:
        (folder / "values.yaml").write_text(text, "utf-8")
        render(folder / "values.yaml")


def check_javascript(text: str, _: Path) -> None:
    """Check only the names of the sandbox's calls. tests/e2e/tools/test_sandbox_http.py runs the example."""
    assert set(re.findall(r'\bsandbox\("(.*?)"', text)) <= METHODS.keys()


def check_nginx(text: str, _: Path) -> None:
    """Check only the form of the lines. A slow test runs them in nginx."""
    assert re.fullmatch(r"location \S+ \{\n(?: +\w+ [^;{}\n]+;\n)+\}\s*", text)


CHECKS: dict[str, Callable[[str, Path], object]] = {
    "": check_file,
    "console": check_console,
    "ini": lambda text, _: configparser.ConfigParser().read_string(text),
    "js": check_javascript,
    "json": lambda text, _: json.loads(text),
    "nginx": check_nginx,
    "python": lambda text, _: ast.parse(text),
    "sh": check_shell,
    "toml": check_toml,
    "yaml": check_yaml,
}
EXAMPLES = [
    pytest.param(block, id=str(block), marks=[pytest.mark.slow] if block.language == "yaml" else [])
    for block in BLOCKS
    if block.language not in ("text", "dovecot") and not block.text.startswith((*UNCHECKED, CLAMD_CONF))
]


@pytest.mark.parametrize("block", EXAMPLES)
def test_an_example_parses(block: Block, tmp_path: Path) -> None:
    assert block.language in CHECKS
    CHECKS[block.language](block.text, tmp_path)


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_every_fence_stands_on_a_line_of_its_own_and_is_closed(page: Path) -> None:
    text = page.read_text("utf-8")
    assert [line for line in text.splitlines() if "```" in line and not re.fullmatch(r" *```\w*", line)] == []
    assert "```" not in FENCE.sub("", text)


def test_calls_are_found_in_lists_pipes_and_remote_commands() -> None:
    script = 'ssh mx1 "smtpmesh status && smtpmesh nodes"\nssh mx2 smtpmesh links | head\nbin/smtpmesh run 2> log &\n'
    assert list(list_calls(script + "chown smtpmesh file  # smtpmesh gone")) == [
        ["status"],
        ["nodes"],
        ["links"],
        ["run"],
    ]


@pytest.mark.parametrize("line", ["node sleep", "routes --everything", "routes --graph png", "why", "nodes mx1"])
def test_a_wrong_call_is_found(line: str, tmp_path: Path) -> None:
    with pytest.raises(click.UsageError):
        check_shell(f"smtpmesh {line}", tmp_path)


@pytest.mark.parametrize("text", ["[queue]\ncopy = 2\n", '[[sink]]\nuse = "exec"\nwith = { comand = ["judge"] }\n'])
def test_a_wrong_key_is_found(text: str, tmp_path: Path) -> None:
    with pytest.raises((SectionError, TypeError)):
        check_toml(text, tmp_path)
