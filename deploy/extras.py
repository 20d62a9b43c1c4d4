"""Prints the requirements of smtpmesh with some of its extras, for `pip install -r`.

    python3 deploy/extras.py postgres,sql

An unknown extra is an error. pip would only warn, and the image or package would lack the library.
"""

import sys
import tomllib
from pathlib import Path

project = tomllib.loads((Path(__file__).resolve().parents[1] / "pyproject.toml").read_text("utf-8"))["project"]
requirements, extras = project["dependencies"], project["optional-dependencies"]
for name in " ".join(sys.argv[1:]).replace(",", " ").split():
    if name not in extras:
        sys.exit(f"there is no extra named {name}; the extras are {', '.join(sorted(extras))}")
    requirements += extras[name]
print("\n".join(requirements))
