"""The pages of the manual, their groups, and the blocks of code in them."""

import re
import textwrap
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DOCS = sorted((ROOT / "docs").glob("*.md"))
PAGES = [ROOT / "README.md", ROOT / "CHANGELOG.md", *DOCS]
GROUPS = tomllib.loads((ROOT / "docs" / "contents.toml").read_text("utf-8"))
FENCE = re.compile(r"^ *```([^\n]*)\n(.*?)^ *```", re.DOTALL | re.MULTILINE)
CLAMD_CONF = "AlertExceedsMax"
"""The first word of the block for clamd.conf, with which tests/e2e/sinks/test_clamav.py starts a real clamd."""


@dataclass(frozen=True, slots=True)
class Block:
    page: str
    line: int
    language: str
    text: str

    def __str__(self) -> str:
        return f"{self.page}:{self.line}"


def list_blocks(page: Path) -> Iterator[Block]:
    text = page.read_text("utf-8")
    for found in FENCE.finditer(text):
        yield Block(page.stem, text.count("\n", 0, found.start()) + 1, found[1], textwrap.dedent(found[2]))


BLOCKS = [block for page in PAGES for block in list_blocks(page)]
