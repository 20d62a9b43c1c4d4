"""The folder of a node, for tests that load a configuration file."""

from pathlib import Path

import pytest

from tests.unit.smtp_edge.admin.views import make_identity


@pytest.fixture
def node(tmp_path: Path) -> Path:
    make_identity(tmp_path)
    return tmp_path
