"""Chooses and runs the tests that belong to the changed files, for `test --changed`."""

import ast
import glob
import os
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path, PurePosixPath

from deploy.tasks import linters, parts
from deploy.tasks.parts import QUICK_WORKERS, SLOW_FOLDERS
from deploy.tasks.shell import INTERRUPTED, ROOT, fail, say

MIRRORED_PACKAGES = ("gossip", "router", "smtp_edge")
"""The packages whose folders have a counterpart in tests/unit."""
TEST_FOLDERS = ("tests/unit", "tests/dialogs", "tests/smoke", "tests/repository")
"""The folders that hold the quick tests."""
ROUTING_FOLDERS = ("gossip", "router", "smtp_edge/core")
"""The folders in which a change can break a law of routing."""
LAWS = PurePosixPath("tests/laws/test_laws.py")
NO_TESTS_COLLECTED = 5
"""The exit code of pytest if it has found no test to run."""


def test_changed(arguments: list[str]) -> int:
    """Run the linters, and the tests for what has changed since this branch left main or the given commit."""
    if len(arguments) > 1:
        return fail("test --changed takes at most one commit")
    base = arguments[0] if arguments else "main"
    try:
        files = list_changed_files(base)
    except OSError, subprocess.CalledProcessError:
        return fail(f"git cannot compare this checkout with {base}; name a commit, as in: test --changed HEAD")
    paths = select_tests([*files, *list_importers(files)])
    if not paths:
        say(f"no tests belong to the changes since {base}, so only the linters run")
        return linters.check()
    say("testing {}".format(" ".join(paths)))
    began = time.monotonic()
    code = test_and_check(
        "-q", "-m", "not (peer or alone or release)", *parts.parallel(QUICK_WORKERS, "worksteal"), *paths
    )
    if code == INTERRUPTED:
        return code
    if str(LAWS) in paths:
        say("before you merge, also run `bench laws` and `bench scorecard`; docs/contributing.md lists further benches")
    has_passed = code in (0, NO_TESTS_COLLECTED)  # all tests of a module may need another program
    return parts.conclude([] if has_passed else ["test --changed"], began)


def list_changed_files(base: str) -> list[str]:
    """Return the files that were added, edited or removed since this branch left `base`, committed or not."""
    tracked = ["git", "diff", "--name-only", "--no-renames", "-z", "--merge-base", base, "--"]
    untracked = ["git", "ls-files", "--others", "--exclude-standard", "-z"]
    listings = [subprocess.check_output(words, cwd=ROOT, text=True) for words in (tracked, untracked)]
    return [file for listing in listings for file in listing.split("\0") if file]


def list_importers(files: list[str]) -> list[str]:
    """Return the test modules of `TEST_FOLDERS` that directly import one of these files."""
    paths = (PurePosixPath(file) for file in files if file.endswith(".py"))
    modules = {".".join(path.with_suffix("").parts).removesuffix(".__init__") for path in paths}
    last_names = {module.rpartition(".")[2] for module in modules}
    importers = []
    for test in (test for folder in TEST_FOLDERS for test in Path(ROOT, folder).rglob("test_*.py")):
        text = test.read_text("utf-8")
        may_import = any(name in text for name in last_names)  # parsing all tests would take seconds
        if may_import and not modules.isdisjoint(list_imported(text)):
            importers.append(test.relative_to(ROOT).as_posix())
    return sorted(importers)


def list_imported(text: str) -> list[str]:
    """Return the dotted names that a module imports. One that cannot be parsed imports nothing."""
    try:
        nodes = ast.walk(ast.parse(text))
    except SyntaxError:  # the linters report it
        return []
    names = []
    for node in nodes:
        if isinstance(node, ast.Import):
            names += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom) and node.module:
            names += [node.module, *(f"{node.module}.{alias.name}" for alias in node.names)]
    return names


def select_tests(files: list[str]) -> list[str]:
    """Return the test modules and folders that belong to these files, without those that another one contains."""
    paths = {path for file in files for path in locate_tests(PurePosixPath(file))}
    return sorted(str(path) for path in paths if paths.isdisjoint(path.parents))


def locate_tests(file: PurePosixPath) -> list[PurePosixPath]:
    """Return the test modules and folders that belong to one file. All paths are relative to the checkout."""
    if any(map(file.is_relative_to, ROUTING_FOLDERS)):
        return [find_existing_folder("tests/unit" / file), LAWS]
    if file.parts[0] in MIRRORED_PACKAGES:
        return [find_existing_folder("tests/unit" / file)]
    if any(map(file.is_relative_to, SLOW_FOLDERS)):
        return []
    if any(map(file.is_relative_to, TEST_FOLDERS)):
        is_test_module = file.match("test_*.py") and os.path.exists(os.path.join(ROOT, file))
        return [file if is_test_module else find_existing_folder(file)]
    if str(file.parent) == "tests" or file.is_relative_to("tests/support"):  # what all tests share
        return [PurePosixPath(folder) for folder in TEST_FOLDERS]
    return [PurePosixPath("tests/repository")]


def find_existing_folder(file: PurePosixPath) -> PurePosixPath:
    """Return the nearest folder above a file that has Python modules. A removed folder may leave its bytecode."""
    return next(folder for folder in file.parents if glob.glob(f"{folder}/*.py", root_dir=ROOT))


def test_and_check(*arguments: str) -> int:
    """Run the linters, and pytest with these arguments.

    The linters run beside the tests, because mypy alone would leave all cores but one idle. Their output comes last,
    and only if one of them fails.
    """
    with tempfile.TemporaryFile("w+") as output, ThreadPoolExecutor() as beside:
        checked = beside.submit(linters.check, output)
        tested = parts.pytest(*arguments)
        code = checked.result()
        output.seek(0)
        print(output.read() if code else "Lint, types and import contracts passed.", flush=True)
    return tested if tested == INTERRUPTED else code or tested
