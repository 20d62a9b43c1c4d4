"""Remembers which parts of a release's tests a commit has passed, so that a failure repeats only its own part.

The verdicts are kept below `build/verdicts`, which can be deleted.
"""

import os
from collections.abc import Callable
from pathlib import Path
from typing import IO

from deploy.tasks import shell
from deploy.tasks.shell import ROOT, say
from deploy.version import git, has_history

FOLDER = os.path.join(ROOT, "build", "verdicts")

type RunPart = Callable[[str, IO[str] | None], int]
"""Runs the part with this name and returns its exit code. It writes to the file, or else to the terminal."""


def find_commit() -> str | None:
    """Return the commit that is checked out, or None if the checkout differs from it."""
    is_commit = has_history(Path(ROOT)) and not git(ROOT, "status", "--porcelain")
    return git(ROOT, "rev-parse", "HEAD") if is_commit else None


def remember(run_part: RunPart) -> RunPart:
    """Return a function like `run_part` that skips the parts which this commit has passed."""
    commit = find_commit()
    if commit is None:
        return run_part

    def run_once(name: str, output: IO[str] | None) -> int:
        verdict = os.path.join(FOLDER, commit, name)
        if os.path.exists(verdict):
            say(f"this commit has passed the part `{name}` already")
            return 0
        code = run_part(name, output)
        if code == 0 and find_commit() == commit:
            shell.write(verdict, "passed\n")
        return code

    return run_once
