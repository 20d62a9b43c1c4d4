"""Runs commands against a served view of a node, and reads the tables that they print."""

import re

from click.testing import CliRunner, Result

from smtp_edge.cli import cli
from tests.unit.smtp_edge.admin.views import Served


def ask(served: Served, *words: str) -> Result:
    return CliRunner().invoke(cli, [*words, "--admin", served.address])


def show(served: Served, *words: str) -> str:
    result = ask(served, *words)
    assert result.exit_code == 0, result.output
    return result.stdout


def cells(text: str, first: str) -> list[str]:
    """Return the cells of the table's row that begins with `first`. Two or more spaces separate cells."""
    lines = re.sub(r"\n {5,}(?=\S)", " ", text).splitlines()  # a wrapped cell is joined again
    (row,) = [line for line in lines if line.split("  ")[0] == first]
    return [cell.strip() for cell in row.split("  ") if cell.strip()]
