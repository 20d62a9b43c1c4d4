"""The page: lists and evidence, as Markdown."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from tests.requirements.evidence import Evidence
from tests.requirements.lists import Document, Requirement

PAGE = Path(__file__).resolve().parents[2] / "docs" / "rfc.md"
HEAD = """\
# RFC requirements

What the mail RFCs require of a relay, and the tests that show that smtpmesh complies or the reason why it deviates.

The tables list every MUST and SHOULD for a relay in brief, in our own words; the RFC itself is authoritative. In the
column *who*, a *server* accepts mail, a *client* sends it on, and a *relay* queues and bounces it. Requirements for
mail stores, mail programs and gateways are left out.

`python3 deploy/run.py requirements` writes this page from the lists in `tests/requirements` and from the tests, which
name the requirements that they show.
"""


def render(documents: Sequence[Document], evidence: Mapping[str, Sequence[Evidence]]) -> str:
    """The page."""
    lines = [HEAD, *_overview(documents), ""]
    for document in documents:
        lines += [f"## RFC {document.number}: {document.title}", "", "| section | who | | what | shown by |"]
        lines.append("|---|---|---|---|---|")
        lines += [_row(requirement, evidence.get(requirement.name, ())) for requirement in document.requirements]
        lines.append("")
    return "\n".join(lines)


def _overview(documents: Sequence[Document]) -> Iterator[str]:
    yield "| RFC | | requirements | deviations |"
    yield "|---|---|---|---|"
    for document in documents:
        deviations = dict.fromkeys(wanted.section for wanted in document.requirements if wanted.deviation)
        count = len(document.requirements)
        yield f"| {document.number} | {document.title} | {count} | {', '.join(deviations) or '-'} |"


def _row(requirement: Requirement, evidence: Sequence[Evidence]) -> str:
    paths = dict.fromkeys(item.path for item in evidence)
    shown = ", ".join(f"[{Path(path).stem}](../tests/{path})" for path in paths)
    deviation = f"**Deviation:** {requirement.deviation}" if requirement.deviation else ""
    last = " ".join(word for word in (deviation, shown) if word)
    text = requirement.text.replace("|", "\\|")
    return f"| {requirement.section} | {requirement.role} | {requirement.level} | {text} | {last} |"
