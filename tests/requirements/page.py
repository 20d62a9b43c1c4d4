"""Renders the manual's page of RFCs and deviations, and the table of all requirements with their tests."""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from tests.requirements.evidence import Evidence
from tests.requirements.lists import Document, Requirement

PAGE = Path(__file__).resolve().parents[2] / "docs" / "rfc.md"
PAGE_HEAD = """\
# RFC requirements

smtpmesh meets every MUST and SHOULD that these RFCs have for a relay, apart from the [deviations](#deviations).
Requirements for mail stores, mail programs and gateways are left out. In the source, `tests/requirements/table.md`
lists each requirement with its tests. `python3 deploy/run.py requirements` writes both pages.
"""
PAGE_END = """
## DMARC

The sink `authres` follows RFC 7489, and the test mode of its successor, RFC 9989: with `t=y`, `reject` counts as
`quarantine`, and `quarantine` as `none`. These parts of RFC 9989 are left out:

| RFC 9989 | what smtpmesh does |
|---|---|
| A walk up the DNS tree and the tag `psd` find the organizational domain. | It uses the Public Suffix List. |
| A public suffix can publish a policy for the domains below it. | It asks only the From and organizational domains. |
| `np` is the policy for subdomains that do not exist. | It ignores the tag, and applies `sp`, or else `p`. |
| Two records at one name are discarded, and the search goes on. | The search ends with the result `none`. |
| `pct` is no longer defined. | It obeys the tag, because domains that publish it still expect that. |
| Receivers send reports (RFC 9990 and RFC 9991). | It sends none. |
| Receivers weigh other evidence before they reject. | With `enforce`, only `arc_trusted` exempts a message. |
"""
TABLE = Path(__file__).with_name("table.md")
TABLE_HEAD = """\
# RFC requirements and their tests

What the mail RFCs require of a relay, and the tests that show that smtpmesh complies or the reason why it deviates.

The tables list every MUST and SHOULD for a relay in brief, in our own words; the RFC itself is authoritative. In the
column *who*, a *server* accepts mail, a *client* sends it on, and a *relay* queues and bounces it. Requirements for
mail stores, mail programs and gateways are left out.

`python3 deploy/run.py requirements` writes this page from the lists in `tests/requirements` and from the tests, which
name the requirements that they show.
"""


def render_page(documents: Sequence[Document]) -> str:
    """Return the page of the manual."""
    lines = [PAGE_HEAD, *_overview(documents), "", "## Deviations", ""]
    lines += ["| RFC | section | requirement | what smtpmesh does |", "|---|---|---|---|"]
    for document in documents:
        lines += [
            f"| {document.number} | {wanted.section} | {wanted.level}: {wanted.text} | {wanted.deviation} |"
            for wanted in document.requirements
            if wanted.deviation
        ]
    return "\n".join(lines) + "\n" + PAGE_END


def render_table(documents: Sequence[Document], evidence: Mapping[str, Sequence[Evidence]]) -> str:
    """Return the page that has all requirements."""
    lines = [TABLE_HEAD]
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
    shown = ", ".join(f"[{_words(item.name)}](../{item.path})" for item in evidence)
    deviation = f"**Deviation:** {requirement.deviation}" if requirement.deviation else ""
    last = " ".join(word for word in (deviation, shown) if word)
    text = requirement.text.replace("|", "\\|")
    return f"| {requirement.section} | {requirement.role} | {requirement.level} | {text} | {last} |"


def _words(name: str) -> str:
    return name.removeprefix("test_").replace("_", " ")
