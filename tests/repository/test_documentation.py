"""The pages: each is in a group, links lead somewhere, and the commands, files and modules that they name exist."""

import ast
import re
import shlex
import tomllib
from collections.abc import Iterator
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from smtp_edge.cli import cli
from tests.repository.pages import DOCS, FENCE, GROUPS, PAGES, ROOT

PACKAGES = ("smtp_edge", "router", "gossip")
FOLDERS = {
    **{path.name: path.parent for path in (ROOT / "smtp_edge").iterdir() if (path / "__init__.py").exists()},
    **dict.fromkeys((*PACKAGES, "deploy", "docs", "proto", "tests"), ROOT),
}
"""The folders with which a path may begin, and where each of them is."""
PATH = re.compile(rf"(?<![\w/.:$-])(?:{'|'.join(FOLDERS)})(?:/[\w.*-]*[\w*])+")
MODULE = re.compile(r"(?<![\w/.-])(?:smtp_edge|tests)(?:\.\w+)+")
"""Not `router` and `gossip`: in the pages, these begin configuration keys and log events."""
PAGES_OF_TESTS = sorted(ROOT.glob("tests/**/*.md"))
NOT_OF_THE_REPOSITORY = {"tests/unit/PACKAGE"}


def anchors(page: Path) -> set[str]:
    """Of the headings, as GitHub and GitLab make them."""
    headings = re.findall(r"^#+ (.+)$", FENCE.sub("", page.read_text("utf-8")), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def list_broken_links(page: Path) -> Iterator[str]:
    for link in re.findall(r"\]\((?!\w+:)([^)\s]+)\)", FENCE.sub("", page.read_text("utf-8"))):
        target, _, anchor = link.partition("#")
        file = (page.parent / target) if target else page
        if not file.exists() or (anchor and anchor not in anchors(file)):
            yield link


def list_commands(page: Path) -> list[str]:
    """Return the arguments of the commands that a page's sentences name. test_examples.py checks the blocks."""
    spans = re.findall(r"`([^`]+)`", FENCE.sub("", page.read_text("utf-8")))
    return [span.removeprefix("smtpmesh") for span in spans if re.match(r"smtpmesh\s+[a-z-]", span)]


def find_fault(line: str) -> str:
    """The first word that the command line does not know, or nothing."""
    command: click.Command = cli
    for word in shlex.split(line, comments=True):
        if word in {"|", "&&", "||", ";", ">", "&", "[OPTIONS]"}:
            break
        names = {name for item in command.params for name in (*item.opts, *item.secondary_opts)}
        if word.startswith("-"):
            if word.partition("=")[0] not in {*names, "--help", "-h"}:
                return word
        elif isinstance(command, click.Group) and command.commands:
            if word not in command.commands:
                return "" if command.invoke_without_command else word
            command = command.commands[word]
    return ""


def path_exists(path: str) -> bool:
    """Return True if a path names a file, a folder or a module without its `.py`."""
    base = FOLDERS[path.partition("/")[0]]
    return any(base.glob(path)) or any(base.glob(f"{path}.py"))


def module_exists(name: str) -> bool:
    """Return True if a dotted name is a module, or a name that a module defines or imports."""
    if path_exists(name.replace(".", "/")):
        return True
    parent, _, last = name.rpartition(".")
    base = ROOT / parent.replace(".", "/")
    for file in (base.with_suffix(".py"), base / "__init__.py"):
        if file.exists():
            nodes = ast.walk(ast.parse(file.read_text("utf-8")))
            return any(last in (getattr(node, "name", ""), getattr(node, "id", "")) for node in nodes)
    return False


def list_missing_names(text: str) -> list[str]:
    """Return the paths and dotted module names in a text that do not exist."""
    paths = [path for path in PATH.findall(text) if path not in NOT_OF_THE_REPOSITORY and not path_exists(path)]
    return paths + [name for name in MODULE.findall(text) if not module_exists(name)]


@pytest.mark.parametrize("page", [*PAGES, ROOT / "deploy" / "node.example.toml"], ids=lambda page: page.stem)
def test_files_and_modules_exist(page: Path) -> None:
    assert list_missing_names(page.read_text("utf-8")) == []


def test_a_file_or_module_that_does_not_exist_is_found() -> None:
    assert list_missing_names("`smtp_edge/cli/`, core/queue, deploy/run.py and smtp_edge.sinks.api.Sink.") == []
    missing = ["smtp_edge/gone.py", "core/gone", "smtp_edge.gone.api", "smtp_edge.sinks.api.Gone"]
    assert list_missing_names(", ".join(missing)) == missing


@pytest.mark.parametrize(
    "page", [*PAGES, *PAGES_OF_TESTS, ROOT / ".github" / "SECURITY.md"], ids=lambda page: page.stem
)
def test_links_lead_somewhere(page: Path) -> None:
    assert list(list_broken_links(page)) == []


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_commands_and_their_options_exist(page: Path) -> None:
    assert [(line, fault) for line in list_commands(page) if (fault := find_fault(line))] == []


def test_a_command_that_does_not_exist_is_found() -> None:
    assert find_fault("queue hold --domain example.org | head") == ""
    assert find_fault("routes --everything") == "--everything"
    assert find_fault("node sleep") == "sleep"


def test_every_page_is_in_one_short_group() -> None:
    assert [group for group, names in GROUPS.items() if len(names) > 10] == []
    assert sorted(name for names in GROUPS.values() for name in names) == sorted(page.stem for page in DOCS)


def test_the_index_has_a_line_for_every_other_page_in_its_group() -> None:
    _, *parts = (ROOT / "docs" / "index.md").read_text("utf-8").split("\n## ")
    listed = {part.partition("\n")[0]: re.findall(r"(?m)^- \[[^]]+\]\(([\w-]+)\.md\)", part) for part in parts}
    assert listed == {group: [name for name in names if name != "index"] for group, names in GROUPS.items()}


def test_the_docs_command_lists_the_pages_by_group() -> None:
    _, *parts, others = CliRunner().invoke(cli, ["docs"]).stdout.split("\n\n")
    assert {part.partition(":")[0]: re.findall(r"\n  (\S+)", part) for part in parts} == GROUPS
    assert {"README", "CHANGELOG", "node.example.toml", "admin.proto"} <= {*others.split()}


def place_exists(place: str) -> bool:
    """Return True if PAGE or PAGE#SECTION is a present page of the manual, or one of its sections."""
    name, _, anchor = place.partition("#")
    page = ROOT / "docs" / f"{name.removesuffix('.md')}.md"
    return page.exists() and (not anchor or anchor in anchors(page))


@pytest.mark.slow
def test_the_places_that_the_product_names_exist() -> None:
    files = [file for package in PACKAGES for file in (ROOT / package).rglob("*.py")]
    source = "".join(file.read_text("utf-8") for file in [*files, ROOT / "deploy/monitoring/alerts.yml"])
    places = re.findall(r"smtpmesh docs ([a-z][a-z-]*(?:#[\w-]+)?)[` ]", source)
    places += re.findall(r"docs/([a-z-]+\.md(?:#[\w-]+)?)", source)
    assert "install#start-over" in places
    assert [place for place in sorted(set(places)) if not place_exists(place)] == []


def test_the_layers_of_the_architecture_are_those_of_the_import_contracts() -> None:
    page = (ROOT / "docs" / "architecture.md").read_text("utf-8")
    (block,) = [text for _, text in FENCE.findall(page) if text.startswith("cli ")]
    drawn = [line.split() for line in block.partition("─")[0].splitlines()]
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["tool"]["importlinter"]["contracts"]
    (layers,) = [contract["layers"] for contract in contracts if contract.get("containers") == ["smtp_edge"]]
    assert drawn == [layer.split(" | ") for layer in layers]
