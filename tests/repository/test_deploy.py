"""The shipped systemd files agree with the code and with the manual."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def find(pattern: str, file: str) -> str:
    found = re.search(pattern, (ROOT / file).read_text("utf-8"))
    assert found is not None, pattern
    return found[1]


@pytest.mark.parametrize("unit", ["smtpmesh.service", "smtpmesh@.service"])
def test_the_service_may_write_to_the_documented_maildir_root(unit: str) -> None:
    root = find(r'root = "([^"]+)"', "docs/builtin-sinks.md")
    assert f"-{root}" in find(r"ReadWritePaths=(.*)", f"deploy/systemd/{unit}").split()


def test_the_relays_unit_brings_along_the_renewal_which_runs_as_another_user() -> None:
    unit = find(r"(?m)^Wants=(smtpmesh.*)", "deploy/systemd/smtpmesh.service")
    assert find(r"ExecStart=\S+ (\S+)", f"deploy/systemd/{unit}") == "authority"
    assert find(r"User=(.*)", f"deploy/systemd/{unit}") != find(r"User=(.*)", "deploy/systemd/smtpmesh.service")
    assert unit in find(r"try-restart (.*)", "deploy/debian/postinst").split()
