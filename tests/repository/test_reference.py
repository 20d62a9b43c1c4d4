"""The generated pages are up to date, and have an entry for everything that operators can use."""

import re
from pathlib import Path

import click
import pytest

from smtp_edge.cli import cli
from smtp_edge.config.settings import Settings
from smtp_edge.core.receive.session.refusal_log import STAGES
from tests.manual import log_events
from tests.manual.commands import walk
from tests.manual.markdown import DOCS, Undescribed, build_entry, convert_plain, wrap
from tests.manual.reference import RENDERERS
from tests.repository.surface import list_configuration, list_metrics


def read(name: str) -> str:
    return (DOCS / f"reference-{name}.md").read_text("utf-8")


@pytest.mark.slow
@pytest.mark.parametrize("name", RENDERERS)
def test_a_generated_page_is_up_to_date(name: str) -> None:
    written = (DOCS / name).read_text("utf-8").splitlines()
    assert written == RENDERERS[name]().splitlines(), "run `python3 deploy/run.py reference`"


def test_every_command_has_an_entry() -> None:
    commands = {path for path, _ in walk(cli, "smtpmesh")} - {"smtpmesh"}
    assert sorted(re.findall(r"(?m)^### (.*)", read("commands"))) == sorted(commands)


def test_every_option_is_named_in_the_entry_of_its_command() -> None:
    entries = dict(entry.split("\n", 1) for entry in read("commands").split("\n### ")[1:])
    missing = [
        f"{path} {name}"
        for path, command in walk(cli, "smtpmesh")
        for option in command.params
        if command is not cli and isinstance(option, click.Option) and not option.hidden
        for name in option.opts[-1:]
        if not re.search(rf"(?<![\w-]){name}(?![\w-])", entries[path])
    ]
    assert missing == []


def test_every_key_has_an_entry() -> None:
    # The keys of the table `listener.limits` are those of the section `limits`.
    keys = {line.split()[1].replace("listener.limits.", "limits.") for line in list_configuration(Settings)}
    assert {*re.findall(r"(?m)^(?:## |- `)([\w.]+)", read("keys"))} == keys


def test_every_metric_has_an_entry() -> None:
    names = {re.sub(r"_(bucket|count|sum)$", "", line.split()[1]) for line in list_metrics()}
    assert names <= {*re.findall(r"(?m)^- `(\w+)`", read("metrics"))}


def test_every_stage_of_a_refusal_has_a_log_event() -> None:
    assert {*STAGES.values()} <= {*re.findall(r"(?m)^- `(\w+)\.refused`", read("log"))}


def test_the_description_of_an_event_ends_where_an_ordinary_comment_begins() -> None:
    source = "    # Event queue.full: The queue\n    #   is full.\n    # The client gets 452.\n"
    assert log_events.collect_descriptions({Path("a.py"): source})["queue.full"].text == "The queue is full."


def test_an_event_is_described_only_once() -> None:
    source = "# Event queue.full: The queue is full.\n"
    with pytest.raises(Undescribed, match="again in b"):
        log_events.collect_descriptions({Path("a.py"): source, Path("b.py"): source})


def test_a_computed_event_needs_a_description_above_its_call() -> None:
    with pytest.raises(Undescribed):
        list(log_events.find_calls("def fail(name):\n    log.error(name)\n"))


def test_an_entry_needs_a_description() -> None:
    with pytest.raises(Undescribed):
        build_entry("`node.name`", ["text"], "")


@pytest.mark.parametrize(
    ("plain", "markdown"),
    [
        ('as ["127.0.0.1", "[::1]:5353"], in order', 'as `["127.0.0.1", "[::1]:5353"]`, in order'),
        ("*.example.org for subdomains", "`*.example.org` for subdomains"),
        ("Use --config, or `smtpmesh init --system`.", "Use `--config`, or `smtpmesh init --system`."),
        ("see docs/limits.md#presets.", "see [limits](limits.md#presets)."),
    ],
)
def test_plain_text_becomes_markdown(plain: str, markdown: str) -> None:
    assert convert_plain(plain) == markdown


def test_a_wrapped_line_does_not_begin_a_list() -> None:
    assert wrap(f"{'x' * 118} K - 1") == f"{'x' * 118}\nK - 1"


def test_no_log_event_has_a_field_that_the_nodes_name_would_replace() -> None:
    page = (DOCS / "reference-log.md").read_text("utf-8")
    assert re.findall(r"(?m)^- `(\S+)` \([^)]*`node`", page) == []
