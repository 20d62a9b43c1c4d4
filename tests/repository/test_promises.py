"""Each sentence of the manual's main guarantees that says always, never or only is listed with its tests."""

import re
import tomllib
from pathlib import Path

import pytest

from tests.repository.pages import FENCE, ROOT

PROMISES = tomllib.loads(Path(__file__).with_name("promises.toml").read_text("utf-8"))
SECTIONS = {
    "README.md": "What to expect",
    "docs/delivery-guarantees.md": "",
    "docs/security.md": "",
    "docs/second-copies.md": "",
}
"""The pages that have promises, each with the heading of their section. Empty means the whole page."""
PROMISING = re.compile(r"(?<![\w-])(?:always|never|only)\b", re.IGNORECASE)
"""Does not match in a word such as `--read-only`."""
LINK = re.compile(r"\[([^]]*)\]\([^)]*\)")
PARAGRAPH_BREAK = re.compile(r"\n\n|\n(?=\|)|\n(?:-|\d+\.) ")
"""Each row of a table and each item of a list counts as a paragraph."""


def read_section(page: str) -> str:
    text = (ROOT / page).read_text("utf-8")
    if not SECTIONS[page]:
        return text
    _, section = text.split(f"\n## {SECTIONS[page]}\n")
    return section.partition("\n## ")[0]


def list_promises(markdown: str) -> list[str]:
    """Return the sentences that promise something, on one line each, and without links and emphasis."""
    text = LINK.sub(r"\1", FENCE.sub("", markdown)).replace("**", "")
    paragraphs = [" ".join(paragraph.split()).removeprefix("- ") for paragraph in PARAGRAPH_BREAK.split(text)]
    sentences = [sentence for paragraph in paragraphs for sentence in re.split(r"(?<=\.) ", paragraph)]
    return [sentence for sentence in sentences if PROMISING.search(sentence)]


def is_defined(test: str) -> bool:
    """Return True if `FILE::FUNCTION` names a test. The file is relative to the folder `tests`."""
    name, _, function = test.partition("::")
    file = ROOT / "tests" / name
    if not (file.is_file() and function.startswith("test_")):
        return False
    return re.search(rf"(?m)^(?:async )?def {re.escape(function)}\(", file.read_text("utf-8")) is not None


@pytest.mark.parametrize("page", SECTIONS)
def test_the_list_has_the_promises_of_each_page_and_no_others(page: str) -> None:
    listed = [promise["says"] for promise in PROMISES[page]]
    assert sorted(list_promises(read_section(page))) == sorted(listed), "update tests/repository/promises.toml"


def test_each_promise_has_tests_that_exist() -> None:
    assert PROMISES.keys() == SECTIONS.keys()
    promises = [promise for listed in PROMISES.values() for promise in listed]
    assert [promise["says"] for promise in promises if not promise["tests"]] == []
    assert [test for promise in promises for test in promise["tests"] if not is_defined(test)] == []


def test_promises_are_found_in_paragraphs_lists_and_tables() -> None:
    text = "It is read-only. **Never\n[twice](a.md#only).** No.\n\n- Only one\n- Two\n\n| a | always |\n| b | no |\n"
    assert list_promises(text) == ["Never twice.", "Only one", "| a | always |"]


def test_a_test_that_is_gone_is_found() -> None:
    assert is_defined("repository/test_promises.py::test_a_test_that_is_gone_is_found")
    assert not is_defined("repository/test_promises.py::test_a_test")
    assert not is_defined("repository/test_gone.py::test_a_test_that_is_gone_is_found")
