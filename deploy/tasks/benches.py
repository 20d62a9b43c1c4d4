"""Lists and runs the programs below tests/bench."""

import glob
import os
import textwrap

from deploy.tasks import environment, shell
from deploy.tasks.environment import DEV_LOCK, RUN_LOCK
from deploy.tasks.shell import PYTHON, ROOT, fail

BENCH_KINDS = ("benchmarks", "fuzzers", "fault_trials", "release_checks")
"""The folders of tests/bench that hold programs. A bench is run by its name alone, so the names must differ."""


def bench(arguments: list[str]) -> int:
    """Run the bench that the first argument names. Without arguments, list the benches by kind."""
    modules = {name: f"tests.bench.{kind}.{name}" for kind in BENCH_KINDS for name in list_benches(kind)}
    if not arguments:
        print(describe_benches())
        return 0
    if arguments[0] not in modules:
        return fail(f"there is no bench named {arguments[0]}\n\n{describe_benches()}")
    environment.prepare([RUN_LOCK, DEV_LOCK])
    return shell.become([PYTHON, "-m", modules[arguments[0]], *arguments[1:]])


def list_benches(kind: str) -> list[str]:
    """Return the names of the benches in one folder of tests/bench."""
    files = glob.glob(os.path.join(ROOT, "tests", "bench", kind, "[a-z]*.py"))
    return sorted(os.path.basename(file).removesuffix(".py") for file in files)


def describe_benches() -> str:
    """Return the names of all benches, under a heading for each kind."""
    parts = []
    for kind in BENCH_KINDS:
        names = textwrap.fill(", ".join(list_benches(kind)), width=100)
        parts.append(f"{kind.replace('_', ' ')}:\n{textwrap.indent(names, '  ')}")
    return "\n\n".join([*parts, "`bench NAME --help` describes one of them."])
