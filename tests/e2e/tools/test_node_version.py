"""The tests run their JavaScript with the version of Node.js that `.node-version` names."""

import subprocess

import pytest

from tests.conftest import TESTS


@pytest.mark.peer("node")
def test_node_has_the_stated_version() -> None:
    stated = (TESTS.parent / ".node-version").read_text().strip()
    assert subprocess.check_output(["node", "--version"], text=True).startswith(f"v{stated}.")
