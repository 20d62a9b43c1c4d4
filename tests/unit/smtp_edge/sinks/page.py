"""The code on the page docs/sinks.md."""

import re
from pathlib import Path
from typing import Any

import smtp_edge

PAGE = (Path(smtp_edge.__file__).parents[1] / "docs" / "sinks.md").read_text("utf-8")


def blocks(language: str) -> list[str]:
    """All blocks of code in a language, in the order of the page."""
    return re.findall(rf"```{language}\n(.*?)```", PAGE, re.DOTALL)


def block(language: str, word: str) -> str:
    """The one block of code that has the word."""
    (found,) = (text for text in blocks(language) if word in text)
    return found


def load(name: str) -> Any:
    """Return a class of the page."""
    names: dict[str, Any] = {}
    exec(block("python", f"class {name}("), names)
    return names[name]
