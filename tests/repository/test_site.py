"""The manual builds as a site without warnings, and has navigation and search."""

import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.repository.pages import GROUPS, ROOT


@pytest.mark.release
@pytest.mark.skipif(find_spec("sphinx") is None, reason="needs Sphinx, which `deploy/run.py test --release` installs")
def test_the_site_has_every_page_in_its_navigation_and_in_its_search(tmp_path: Path) -> None:
    words = [sys.executable, ROOT / "deploy" / "run.py", "site", tmp_path]
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    navigation = (tmp_path / "index.html").read_text("utf-8").partition("<article")[0]
    index = (tmp_path / "searchindex.js").read_text("utf-8")
    for group, names in GROUPS.items():
        assert f">{group}<" in navigation
        assert [name for name in names if f'"docs/{name}.html"' not in navigation] == []
        assert [name for name in names if f'"docs/{name}"' not in index] == []
