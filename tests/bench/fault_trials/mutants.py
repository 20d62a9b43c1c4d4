"""Mutation testing of the code that decides when mail is deleted, who may relay or log in, who gets secrets, and who
is a member.

    python3 deploy/run.py bench mutants [--count 300] [--seed 1] [--parts] [SUBJECT ...]

Cosmic Ray makes the mutants, and is installed on demand into a folder of its own. The seed draws places within
functions, and one change for each. With `--parts`, each mutant instead lacks one part of an `and` or an `or`, which
shows the conditions that are tested through one part only.

Each mutant replaces its function in a fork of a process that has collected the tests. No file is changed. It meets only
the tests that run its line, the likeliest first, until one fails or they have taken `--patience` seconds. Tests that
need another program are left out.

Each mutant that survives is printed. It needs a test, unless it behaves as the original does or shows a condition that
can go. The exit code is 1 if more than a tenth survive.
"""

import argparse
import ast
import gc
import importlib
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import accumulate
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any, NamedTuple

import coverage
import pytest

ROOT = Path(__file__).parents[3]
COSMIC_RAY = "cosmic-ray==8.9.0"
TOOLS = Path(sys.prefix) / "mutation-tools"
UNIT = "tests/unit/smtp_edge"
SURVIVORS_SHARE_MAX = 0.1
HANG_S = 10
"""A test that takes this much longer than without the mutant has caught it."""
SKIPPED_OPERATORS = ("_Is", "_Bit", "Shift", "_Pow", "_Invert", "RemoveDecorator")
"""Parts of the names of changes that nobody would make by mistake, or that seldom change behaviour."""


class Subject(NamedTuple):
    """Modules that decide one thing, and the tests that should guard them."""

    modules: Sequence[str]
    tests: Sequence[str]


SUBJECTS = {
    "deletion": Subject(
        (
            *(f"smtp_edge/core/queue/sql/{name}.py" for name in ("custody", "transfer", "settle", "maintain")),
            "smtp_edge/core/queue/sql/queue_memo.py",
            "smtp_edge/control/recovery/restored_queue.py",
            *(f"smtp_edge/features/copies/{name}.py" for name in ("states", "owner", "uploads", "kept_queue")),
            "smtp_edge/features/canary/message.py",
        ),
        (
            *(f"{UNIT}/{folder}" for folder in ("core/queue", "control", "features/copies", "features/canary")),
            f"{UNIT}/core/dispatch/routing",
            "tests/models/test_queue.py",
        ),
    ),
    "access": Subject(
        (
            *(f"smtp_edge/core/receive/policy/{name}.py" for name in ("relay_policy", "access_rules")),
            "smtp_edge/core/receive/session/auth.py",
            *(f"smtp_edge/auth/{name}.py" for name in ("guard", "senders", "users", "password_hashes", "backends")),
        ),
        (
            f"{UNIT}/core/receive/policy",
            f"{UNIT}/auth",
            f"{UNIT}/cli/setup/test_dkim_and_users.py",
            f"{UNIT}/config/test_invisible.py",
            "tests/dialogs",
            "tests/models/test_access.py",
            "tests/models/test_limits.py",
        ),
    ),
    "secrets": Subject(
        (
            *(f"smtp_edge/setup/enrollment/{name}.py" for name in ("authority_service", "invitation", "names")),
            *(f"smtp_edge/admin/server/{name}.py" for name in ("roles", "member_check")),
        ),
        (
            f"{UNIT}/setup/enrollment",
            *(f"{UNIT}/admin/test_{name}.py" for name in ("roles", "member_check", "server", "forwarding")),
        ),
    ),
    "members": Subject(
        ("gossip/pki/identity.py", "gossip/pki/revocation.py"),
        ("tests/unit/gossip/test_identity.py", "tests/unit/gossip/test_revocation.py", f"{UNIT}/setup/enrollment"),
    ),
}


@dataclass(frozen=True, slots=True)
class Mutant:
    """A module with one change."""

    module: str
    line: int
    source: str

    def __str__(self) -> str:
        original = (ROOT / self.module).read_text().splitlines()[self.line - 1]
        changed = self.source.splitlines()[self.line - 1]
        return f"{self.module}:{self.line}\n  - {original.strip()}\n  + {changed.strip()}"

    def apply(self, functions: Sequence[FunctionType]) -> None:
        """Give the functions of the module their mutated code."""
        compiled = compile(self.source, ROOT / self.module, "exec")
        codes = {(code.co_qualname, code.co_firstlineno): code for code in walk(compiled)}
        for function in functions:
            code = function.__code__
            function.__code__ = codes.get((code.co_qualname, code.co_firstlineno), code)


def list_functions(modules: Sequence[str]) -> dict[str, list[FunctionType]]:
    """Import the modules, and return the functions of each in this process."""
    for module in modules:
        importlib.import_module(module.removesuffix(".py").replace("/", "."))
    gc.unfreeze()  # frozen objects are not listed
    functions = [item for item in gc.get_objects() if type(item) is FunctionType]
    gc.freeze()  # a collection in a fork would copy all memory
    by_file = defaultdict(list)
    for function in functions:
        by_file[function.__code__.co_filename].append(function)
    return {module: by_file[str(ROOT / module)] for module in modules}


def walk(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from walk(constant)


# -- drawing mutants ---------------------------------------------------------------------------------------------------


def draw_mutants(modules: Sequence[str], count: int, rng: random.Random) -> list[Mutant]:
    """Return `count` mutants at different places, or one for each place if there are fewer."""
    if not (TOOLS / "cosmic_ray").exists():
        subprocess.run([sys.executable, "-m", "pip", "install", "-q", "--target", TOOLS, COSMIC_RAY], check=True)
    sys.path.append(str(TOOLS))
    from cosmic_ray import plugins
    from cosmic_ray.ast import ast_nodes, get_ast
    from cosmic_ray.mutating import mutate_code

    names = sorted(name for name in plugins.operator_names() if not any(part in name for part in SKIPPED_OPERATORS))
    operators = [kind() for kind in map(plugins.get_operator, names) if not kind.arguments()]
    places: defaultdict[tuple[str, int, int], list[tuple[Any, int]]] = defaultdict(list)
    for module in modules:
        source = (ROOT / module).read_text()
        nodes = list(ast_nodes(get_ast(source)))
        lines = list_function_lines(source)
        for operator in operators:
            starts = (start for node in nodes for start, _ in operator.mutation_positions(node))
            for occurrence, (line, column) in enumerate(starts):
                if line in lines:
                    places[module, line, column].append((operator, occurrence))
    drawn = sorted(rng.sample(sorted(places), min(count, len(places))))
    return [
        Mutant(module, line, mutate_code((ROOT / module).read_text(), *rng.choice(places[module, line, column])))
        for module, line, column in drawn
    ]


def draw_parts(modules: Sequence[str], count: int, rng: random.Random) -> list[Mutant]:
    """Return up to `count` mutants, each of which lacks one part of a condition."""
    mutants = [mutant for module in modules for mutant in leave_out_parts(module)]
    drawn = rng.sample(mutants, min(count, len(mutants)))
    return sorted(drawn, key=lambda mutant: (mutant.module, mutant.line))


def leave_out_parts(module: str) -> Iterator[Mutant]:
    """Yield a mutant for each part of an `and` or an `or`, in which that part has no effect."""
    source = (ROOT / module).read_bytes()
    starts = [0, *accumulate(map(len, source.splitlines(keepends=True)))]
    lines = list_function_lines(source.decode())
    for node in ast.walk(ast.parse(source)):
        if not isinstance(node, ast.BoolOp) or node.lineno not in lines:
            continue
        for part in node.values:
            assert part.end_lineno is not None
            assert part.end_col_offset is not None
            before = source[: starts[part.lineno - 1] + part.col_offset].decode()
            after = source[starts[part.end_lineno - 1] + part.end_col_offset :].decode()
            breaks = "\n" * (part.end_lineno - part.lineno)
            if not isinstance(part, ast.Constant | ast.Tuple):  # these are defaults
                yield Mutant(module, part.lineno, f"{before}({isinstance(node.op, ast.And)}{breaks}){after}")


def list_function_lines(source: str) -> set[int]:
    """Return the lines in the bodies of functions. Other lines have run before a mutant is applied."""
    functions = (
        node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    )
    return {line for node in functions for line in range(node.body[0].lineno, (node.end_lineno or 0) + 1)}


# -- trying them -------------------------------------------------------------------------------------------------------


def run_in_fork(work: Callable[[], bool]) -> bool:
    """Return True if `work` returns True in a fork of this process, whose output is discarded."""
    pid = os.fork()
    if not pid:
        try:
            for descriptor in (1, 2):
                os.dup2(os.open(os.devnull, os.O_WRONLY), descriptor)
            os._exit(0 if work() else 1)
        finally:
            os._exit(1)
    return os.waitpid(pid, 0)[1] == 0


class Candidate(NamedTuple):
    """A test, and the time that it takes without a mutant."""

    item: pytest.Item
    time_s: float


def sort_by_promise(candidates: Sequence[Candidate], module: str, catches: Counter[str]) -> list[Candidate]:
    """Sort tests by their time, weighted by how likely they are to catch a mutant of `module`.

    A test is likelier if it has caught others (`catches`), or if its file is named after the module. It is less likely
    with each quicker case of the same function.
    """
    cases: Counter[str] = Counter()
    costs = {}
    for item, time_s in sorted(candidates, key=lambda candidate: candidate.time_s):
        function = item.nodeid.partition("[")[0]
        cases[function] += 1
        is_named = Path(module).stem in item.path.stem
        costs[item] = time_s * cases[function] / (1 + 10 * is_named + 10 * catches[item.nodeid])
    return sorted(candidates, key=lambda candidate: costs[candidate.item])


class Trial:
    """A plug-in of pytest that tries mutants instead of running the collected tests once."""

    def __init__(self, modules: Sequence[str], mutants: Sequence[Mutant], patience_s: float) -> None:
        self._modules = modules
        self._mutants = mutants
        self._patience_s = patience_s
        self.survivors: list[Mutant] = []
        self.has_run = False

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        functions = list_functions(self._modules)
        catches: defaultdict[str, Counter[str]] = defaultdict(Counter)
        with tempfile.NamedTemporaryFile() as file:
            path = Path(file.name)
            if not run_in_fork(partial(self._measure, session, path)):
                raise pytest.UsageError(f"a test fails without a mutant: {path.read_text()}")
            times_s, tests = json.loads(path.read_text())
            for mutant in self._mutants:
                numbers = tests[mutant.module].get(str(mutant.line), ())
                candidates = [Candidate(session.items[number], times_s[number]) for number in numbers]
                candidates = sort_by_promise(candidates, mutant.module, catches[mutant.module])
                if run_in_fork(partial(self._survives, session, mutant, functions[mutant.module], candidates, path)):
                    self.survivors.append(mutant)
                    print(f"survives, with {len(numbers)} tests: {mutant}", file=sys.__stdout__, flush=True)
                else:
                    catches[mutant.module][path.read_text()] += 1
        self.has_run = True
        return True

    def _measure(self, session: pytest.Session, path: Path) -> bool:
        """Run all tests, and write the time of each and the numbers of the tests that run each line."""
        files = {module: str(ROOT / module) for module in self._modules}
        measurement = coverage.Coverage(data_file=None, include=list(files.values()), config_file=False)
        measurement.start()
        times_s = []
        for number, (item, following) in enumerate(zip(session.items, [*session.items[1:], None], strict=True)):
            measurement.switch_context(str(number))
            began = time.monotonic()
            item.config.hook.pytest_runtest_protocol(item=item, nextitem=following)
            times_s.append(time.monotonic() - began)
            if session.testsfailed:
                path.write_text(item.nodeid)
                return False
        measurement.stop()
        contexts = {module: measurement.get_data().contexts_by_lineno(file) for module, file in files.items()}
        tests = {
            module: {line: [int(name) for name in names if name] for line, names in lines.items()}
            for module, lines in contexts.items()
        }
        path.write_text(json.dumps([times_s, tests]))
        return True

    def _survives(
        self,
        session: pytest.Session,
        mutant: Mutant,
        functions: Sequence[FunctionType],
        candidates: Sequence[Candidate],
        path: Path,
    ) -> bool:
        """Run tests with a mutant until one fails. The name of the last one is left in `path`."""
        mutant.apply(functions)
        session.config.option.tbstyle = "no"
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        until = time.monotonic() + self._patience_s
        for item, time_s in candidates:
            path.write_text(item.nodeid)
            signal.alarm(HANG_S + int(3 * time_s))
            item.config.hook.pytest_runtest_protocol(item=item, nextitem=None)
            if session.testsfailed:
                return False
            if time.monotonic() > until:
                break
        return True


def main() -> int:
    """Run the bench."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("subjects", nargs="*", metavar="SUBJECT", help=f"some of {', '.join(SUBJECTS)}")
    parser.add_argument("--count", type=int, default=300, help="how many mutants to draw")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--parts", action="store_true", help="leave out parts of conditions instead")
    parser.add_argument("--patience", type=float, default=5, help="a mutant survives after so many seconds of tests")
    arguments = parser.parse_args()
    if unknown := set(arguments.subjects) - SUBJECTS.keys():
        parser.error(f"there is no subject {min(unknown)}")
    subjects = [SUBJECTS[name] for name in arguments.subjects or SUBJECTS]
    modules = [module for subject in subjects for module in subject.modules]
    tests = sorted({str(ROOT / path) for subject in subjects for path in subject.tests})
    draw = draw_parts if arguments.parts else draw_mutants
    mutants = draw(modules, arguments.count, random.Random(arguments.seed))
    trial = Trial(modules, mutants, arguments.patience)
    tier = "not peer"
    with tempfile.TemporaryDirectory() as folder:  # each fork empties it, because none lives to clean up
        options = ["-qq", "-s", "-p", "no:cacheprovider", "--basetemp", f"{folder}/tests", "-m", tier]
        pytest.main([*options, *tests], plugins=[trial])
    if not trial.has_run:
        return 2
    print(f"{len(mutants) - len(trial.survivors)} of {len(mutants)} mutants were caught")
    return int(len(trial.survivors) > SURVIVORS_SHARE_MAX * len(mutants))


if __name__ == "__main__":
    raise SystemExit(main())
