"""Runs the parts of CI, and installs what they need."""

import functools
import sys
import tempfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import IO

from deploy.tasks import environment, parts, programs, shell, verdicts
from deploy.tasks.environment import DEV_LOCK, RUN_LOCK
from deploy.tasks.parts import BACKGROUND_PARTS, QUIET_PARTS, SLOW_PARTS
from deploy.tasks.shell import INTERRUPTED, fail, say

CI_PARTS = ("visitor", "skipped", "lint", *SLOW_PARTS)
README_COMMANDS = ("demo", "test")


def run_ci(arguments: list[str]) -> int:
    """Run the parts of the tests that the arguments name, or else all. `--release` adds those for a release."""
    names = [word for word in arguments if word != "--release"] or list(CI_PARTS)
    known = (*CI_PARTS, *QUIET_PARTS, "quick")
    if not set(names) <= set(known):
        return fail("usage: .ci/run [--release] [PART ...]; the parts are {}".format(", ".join(known)))
    is_release = "--release" in arguments
    if is_release:
        names += [name for name in QUIET_PARTS if name not in names]
    names.sort(key=lambda name: name != "visitor")  # it must not find what the others install
    notes: list[str] = []
    others = set(names) - {"visitor"}
    if others:
        environment.prepare([RUN_LOCK, DEV_LOCK])

    @functools.cache
    def install_peers() -> None:
        if others - {"quick", *BACKGROUND_PARTS}:
            programs.install_peers()

    def run_one(name: str, output: IO[str] | None) -> int:
        if name == "visitor":
            return visit(install_peers, notes, is_release=is_release)
        if name not in BACKGROUND_PARTS:
            install_peers()
        return parts.run_part(name, output)

    return parts.run_parts(names, verdicts.remember(run_one) if is_release else run_one, notes)


def visit(set_up: Callable[[], None], notes: list[str], is_release: bool) -> int:
    """Run the README's commands on a bare system, while `set_up` prepares this machine for the other parts.

    If that system cannot be made, add a line to `notes`, and run the commands in place unless this is a release.
    """
    visitor = [sys.executable, "-m", "deploy.visitor"]
    programs.install_visitor_tools()
    with tempfile.TemporaryDirectory(prefix="smtpmesh-visitor-") as folder, ThreadPoolExecutor() as beside:
        say("making a bare Debian for the README's commands")
        code = shell.call([*visitor, "make", folder])
        if code == 0:
            prepared = beside.submit(set_up)
            code = shell.call_each([*visitor, command, folder] for command in README_COMMANDS)
            prepared.result()
            return code
    if is_release or code == INTERRUPTED:
        notes.append("A bare Debian could not be made, and a release needs one.")
        return code
    notes.append("A bare Debian could not be made, so the README's commands ran on this machine.")
    return shell.call_each([sys.executable, "deploy/run.py", command] for command in README_COMMANDS)
