"""Finds code that imports a test module. `lint` runs this, so that each test module can be read and changed alone.

    python -m tests.repository.support_imports

What several tests need belongs in a support module, whose name says what it holds and does not begin with `test_`.
The search is textual, so it also finds a module that is named in a string: in the configuration of a relay, after
`python -m`, or in a call of `import_module`. A test module may still pass its own `__name__` to the code that it tests.
"""

import re
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
FOLDERS = ("deploy", "tests")
SUFFIXES = (".py", ".toml", ".dialog", ".sh")
TEST_MODULE = re.compile(
    r"""
      \btests(\.\w+)*\.test_\w                                         # a dotted name, wherever it stands
    | \bfrom\ \.[\w.]*\btest_\w                                        # a relative import
    | \bfrom\ (tests\b|\.)[\w.]*\ import\ (\([^)]*?|[^\n(]*?)\btest_\w  # a test module that is taken from its package
    """,
    re.VERBOSE,
)
ADVICE = "do not import a test module: move what is shared into a support module"


def find_imports(text: str) -> list[int]:
    """Return the numbers of the lines that import a test module, or that have its dotted name."""
    return [text.count("\n", 0, match.end()) + 1 for match in TEST_MODULE.finditer(text)]


def main() -> int:
    paths = sorted(path for folder in FOLDERS for path in (ROOT / folder).rglob("*") if path.suffix in SUFFIXES)
    faults = [f"{path.relative_to(ROOT)}:{line}: {ADVICE}" for path in paths for line in find_imports(path.read_text())]
    print(*faults or [f"{len(paths)} files import no test module"], sep="\n")
    return int(bool(faults))


if __name__ == "__main__":
    sys.exit(main())
