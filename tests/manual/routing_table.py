"""Writes the reference of the routing table's columns, verdicts and states."""

from router.decision import CandidateVerdict, HopState
from smtp_edge.admin.hop_table import COLUMNS, VERDICTS
from tests.manual.fields import read_field_docstrings
from tests.manual.markdown import build_entry, build_page, convert_plain

INTRODUCTION = """\
These are the words of [the routing table](routing.md#the-routing-table), which `smtpmesh routes` and `smtpmesh explain`
print."""


def render() -> str:
    """Return the page."""
    columns = [
        build_entry(f"`{column.heading}`", ["with `--wide`" * column.is_wide], convert_plain(column.meaning))
        for column in COLUMNS
    ]
    meanings = {CandidateVerdict.CHOSEN: "gets the next message", **VERDICTS}
    verdicts = [build_entry(f"`{verdict}`", [], f"The next hop {meaning}") for verdict, meaning in meanings.items()]
    docstrings = read_field_docstrings(HopState)
    states = [build_entry(f"`{state}`", [], convert_plain(docstrings.get(state.name, ""))) for state in HopState]
    parts = (
        INTRODUCTION,
        "## Columns",
        "\n".join(columns),
        "## Verdicts",
        "\n".join(verdicts),
        "In JSON and gRPC, a next hop that is `on-trial` has the verdict `chosen`.",
        "## States",
        "\n".join(states),
    )
    return build_page("The routing table", parts)
