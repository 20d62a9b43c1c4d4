"""The sections of the manual that describe the built-in sinks."""

import re
from pathlib import Path

import smtp_edge

PATH = Path(smtp_edge.__file__).parents[1] / "docs" / "builtin-sinks.md"
PAGE = PATH.read_text("utf-8")
CHECKS = (PATH.parent / "checks.md").read_text("utf-8")
SECTIONS = dict(re.findall(r"^## (\w+)\n(.*?)(?=^## |\Z)", PAGE + CHECKS, re.DOTALL | re.MULTILINE))
