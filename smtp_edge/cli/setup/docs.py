"""The `docs` command, which shows the manual, the example configuration, the scenarios and the gRPC definitions."""

from __future__ import annotations

import re
import tomllib
from difflib import get_close_matches
from pathlib import Path

import click

from smtp_edge.base.runtime.manual import find_manual

PATTERNS = (
    "*.md",
    "deploy/*.toml",
    "deploy/scenarios/*.toml",
    "deploy/fail2ban/*.conf",
    "deploy/monitoring/alerts.yml",
    "deploy/monitoring/dashboard.json",
    "proto/**/*.proto",
)
"""Glob patterns of the files that `smtpmesh docs` lists after the pages, relative to the manual's folder."""
CODE_OR_HEADING = re.compile(r"(?ms)^```.*?^```|^(?P<level>##+) (?P<title>[^\n]+)")
"""Blocks of code match too, so that a comment in one is not taken for a heading."""


def list_groups(manual: Path) -> dict[str, dict[str, Path]]:
    """Map each group of the manual to the names and files of its pages. Only Markdown files lose their suffix."""
    contents = tomllib.loads((manual / "docs" / "contents.toml").read_text("utf-8"))
    groups = {group: {name: manual / "docs" / f"{name}.md" for name in names} for group, names in contents.items()}
    files = [file for pattern in PATTERNS for file in sorted(manual.glob(pattern))]
    others = {file.name.removesuffix(".md"): file for file in files}
    return groups | {"Other files": others | {"chart": manual / "deploy/helm/smtpmesh/README.md"}}


def list_pages(manual: Path) -> dict[str, Path]:
    """Map the page names that `smtpmesh docs` accepts to their files."""
    return {name: file for pages in list_groups(manual).values() for name, file in pages.items()}


def read_title(file: Path) -> str:
    """Return the heading of a Markdown page, or the first sentence of another file's opening comment."""
    if file.suffix == ".json":
        return "The dashboard for Grafana"
    lines = file.read_text("utf-8").splitlines()
    for line in lines:
        if text := line.strip("#/ "):
            return re.split(r"[.:] ", text)[0].rstrip(".")
    return ""


def build_anchor(title: str) -> str:
    """Return the name by which links refer to a heading."""
    return re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-")


def select_section(text: str, name: str) -> str:
    """Return the section that has this heading or anchor, with its subsections, or the whole text if there is none."""
    headings = (found for found in CODE_OR_HEADING.finditer(text) if found["level"])
    first = next((found for found in headings if build_anchor(found["title"]) == build_anchor(name)), None)
    if first is None:
        return text
    ends = (found.start() for found in headings if len(found["level"]) <= len(first["level"]))
    return text[first.start() : next(ends, len(text))]


@click.command("docs")
@click.argument("page", default="")
def docs(page: str) -> None:
    """List the pages of the manual, or show PAGE. PAGE#SECTION shows one section, such as on-call#exit-down.

    The pages include the example configuration, the scenarios for `smtpmesh simulate`, the fail2ban filter, the alerts,
    the dashboard and the gRPC definitions.
    """
    manual = find_manual()
    pages = list_pages(manual)
    if not page:
        width = max(map(len, pages), default=0)
        click.echo(f"Pages in {manual}; read one with `smtpmesh docs PAGE`:")
        for group, members in list_groups(manual).items():
            click.echo(f"\n{group}:")
            for name, file in members.items():
                click.echo(f"  {name:{width}}  {read_title(file)}")
        return
    page, _, section = page.partition("#")
    moved = tomllib.loads((manual / "docs" / "moved.toml").read_text("utf-8"))
    name = page.removesuffix(".md").rpartition("/")[2]
    name, _, moved_section = moved.get(name, name).partition("#")
    if name not in pages:
        near = get_close_matches(page, [*pages, *moved], n=1)
        advice = f"did you mean {near[0]!r}?" if near else "`smtpmesh docs` lists them"
        raise click.BadParameter(f"there is no page {page!r}; {advice}", param_hint="PAGE")
    text = select_section(pages[name].read_text("utf-8"), moved_section)
    click.echo_via_pager(select_section(text, section).rstrip("\n"))
