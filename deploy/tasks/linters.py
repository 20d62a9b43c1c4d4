"""Runs the linters."""

from typing import IO

from deploy.tasks import environment, programs, shell
from deploy.tasks.environment import DEV_LOCK, RUN_LOCK
from deploy.tasks.shell import PYTHON, say

BIOME_ARGUMENTS = ("lint", "--error-on-warnings", "smtp_edge/tools/web/static")
"""How the console's JavaScript is checked. The rules are in smtp_edge/tools/web/biome.json."""


def lint(_arguments: list[str]) -> int:
    """Run ruff, the checks for dense statements and imported tests, mypy, the import contracts and Biome."""
    environment.prepare([RUN_LOCK, DEV_LOCK])
    biome = programs.install_biome()
    if biome is None:
        say("the JavaScript is not checked: that needs biome, or micromamba to install it")
        return check()
    return check() or shell.call([biome, *BIOME_ARGUMENTS])


def check(output: IO[str] | None = None) -> int:
    """Run the linters, and stop at the first that fails. They write to the file `output`, if one is given."""
    for words in (
        [shell.tool("ruff"), "check", "."],
        [shell.tool("ruff"), "format", "--check", "."],
        [PYTHON, "-m", "tests.repository.plain_statements"],
        [PYTHON, "-m", "tests.repository.support_imports"],
        [shell.tool("mypy")],
        [shell.tool("lint-imports")],
    ):
        code = shell.call(words, output)
        if code:
            return code
    return 0
