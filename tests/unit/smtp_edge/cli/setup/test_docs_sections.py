"""`smtpmesh docs PAGE#SECTION` shows only that section."""

from __future__ import annotations

import pytest
from click.testing import CliRunner

from smtp_edge.cli import cli


@pytest.mark.parametrize(
    ("name", "heading"),
    [
        ("on-call#exit-down", "exit-down"),
        ("install#start-over", "Start over"),
        ("install#Start over", "Start over"),
        ("certificates#move-the-key", "Move the key"),
    ],
)
def test_section_is_found_by_its_anchor_or_its_heading(name: str, heading: str) -> None:
    shown = CliRunner().invoke(cli, ["docs", name]).stdout
    assert shown.splitlines()[0].lstrip("# ") == heading
