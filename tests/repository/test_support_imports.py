"""The check of `lint` for imports of test modules.

The examples have `MODULE` in place of a test module's name, because the check reads this file too.
"""

import re

import pytest

from tests.repository.support_imports import ROOT, find_imports


@pytest.mark.parametrize(
    ("source", "line"),
    [
        ("from tests.e2e.MODULE import stop", 1),
        ("import os\nimport tests.e2e.MODULE", 2),
        ("from tests.e2e import scene, MODULE as drain", 1),
        ("from tests.e2e import (\n    scene,\n    MODULE,\n)", 3),
        ("from .MODULE import stop", 1),
        ("from . import MODULE", 1),
        ('use = "tests.e2e.MODULE:Fragile"', 1),
        ('run([sys.executable, "-m", "tests.e2e.MODULE"])', 1),
    ],
)
def test_an_import_of_a_test_module_is_found_and_that_of_a_support_module_is_not(source: str, line: int) -> None:
    assert find_imports(source.replace("MODULE", "test_drain")) == [line]
    assert find_imports(source.replace("MODULE", "latest_release")) == []


@pytest.mark.parametrize(
    "source",
    [
        "from aiohttp.test_utils import RawTestServer",
        'NODE_ID = "tests/e2e/MODULE.py::MODULE"',
        "from tests.e2e import scene\ndef MODULE(): ...",
        "from tests.e2e import (\n    scene,\n)\ndef MODULE(): ...",
    ],
)
def test_other_names_that_begin_with_test_are_allowed(source: str) -> None:
    assert find_imports(source.replace("MODULE", "test_drain")) == []


@pytest.mark.parametrize(("importer", "barred"), [("support", "bench|e2e|unit"), ("bench", "e2e|unit")])
def test_imports_go_one_way(importer: str, barred: str) -> None:
    paths = (ROOT / "tests" / importer).rglob("*.py")
    assert [path.name for path in paths if re.search(rf"\btests\.({barred})\b", path.read_text())] == []
