"""Writes the reference pages."""

from tests.manual.markdown import DOCS
from tests.manual.reference import RENDERERS

if __name__ == "__main__":
    for name, render in RENDERERS.items():
        (DOCS / name).write_text(render(), "utf-8")
        print(f"written: docs/{name}")
