"""`smtpmesh docs PAGE#SECTION` shows only that section."""

import pytest
from click.testing import CliRunner

from smtp_edge.cli import cli
from smtp_edge.cli.setup.docs import select_section


@pytest.mark.parametrize(
    ("name", "heading"),
    [
        ("on-call#exit-down", "exit-down"),
        ("install#start-over", "Start over"),
        ("install#Start over", "Start over"),
        ("certificates#move-the-key", "Move the key"),
        ("certificates#revoke-a-nodes-certificate", "Revoke a node's certificate"),
        ("limits#Quotas: longer than a minute", "Quotas: longer than a minute"),
        ("install#no-such-section", "Install"),
        ("docs/install.md#outgoing-proxies", "Outgoing proxies"),
    ],
)
def test_section_is_found_by_its_anchor_or_its_heading(name: str, heading: str) -> None:
    shown = CliRunner().invoke(cli, ["docs", name]).stdout
    assert shown.splitlines()[0].lstrip("# ") == heading


def test_section_has_its_subsections_and_ends_before_the_next_section() -> None:
    section = "## One\n\n```sh\n## Two\n```\n\n### Below\n\ntext\n\n"
    page = f"# Page\n\n{section}## Two\n\nmore\n"
    assert select_section(page, "one") == section
    assert select_section(page, "below") == "### Below\n\ntext\n\n"
    assert select_section(page, "two") == "## Two\n\nmore\n"


def test_misspelt_name_of_a_page_gets_a_suggestion() -> None:
    assert "did you mean 'canaries'?" in CliRunner().invoke(cli, ["docs", "canarys"]).output
